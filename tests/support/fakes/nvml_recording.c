/* A fake NVML library that replays driver responses from the file named by NVML_RECORDING.
 *
 * Each line describes one GPU: its recovery action and an Xid code or 0. The Xid is delivered once each time the file
 * is rewritten. These keywords can replace the action:
 *   lost    the GPU does not respond
 *   hangs   after the Xid, driver calls block until the file changes
 *   fails   the driver returns an unknown error
 *   absent  this GPU returns an error from the start
 *   idle    the GPU has no work
 *   full    almost all of the GPU's memory is in use
 *   hot     the GPU is throttled by its temperature and its power limit
 */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { MAX_GPUS = 16, TIMEOUT = 10, LOST = 15, XID = 8, RECOVERY_ACTION = 230 };
typedef struct { unsigned field, scope; long long at, latency; unsigned type, code; union { double d; unsigned u; } value; } field_value;
typedef struct { void *device; unsigned long long type, data; unsigned instance, compute; } event_data;
/* NVML is thread-safe, and the agent calls it from two threads. Each has its own copy of the file. */
static _Thread_local struct { char action[16]; unsigned long long xid; } gpus[MAX_GPUS];
static _Thread_local unsigned count;
static _Thread_local struct timespec written;
static struct timespec delivered[MAX_GPUS];

static void load_recording(void) {
    struct stat status;
    FILE *file = fopen(getenv("NVML_RECORDING"), "r");
    fstat(fileno(file), &status);
    written = status.st_mtim;
    for (count = 0; count < MAX_GPUS && fscanf(file, "%15s %llu", gpus[count].action, &gpus[count].xid) == 2;) count++;
    fclose(file);
}
static long number(void *device) { return (long)device - 1; }
int nvmlInitWithFlags(unsigned flags) { return 0; }
int nvmlDeviceGetCount_v2(unsigned *found) { load_recording(); *found = count; return 0; }
static int is_absent(unsigned index) { return !strcmp(gpus[index].action, "absent"); }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, void **device) {
    load_recording();
    *device = is_absent(index) ? NULL : (void *)(long)(index + 1);
    return is_absent(index) ? 999 : 0;
}
int nvmlEventSetCreate(void **set) { *set = (void *)99; return 0; }
int nvmlDeviceRegisterEvents(void *device, unsigned long long types, void *set) { return types == XID && set ? 0 : 2; }
static int is_xid_delivered(long index) { return !gpus[index].xid || !memcmp(&delivered[index], &written, sizeof written); }
int nvmlDeviceGetFieldValues(void *device, int wanted, field_value *values) {
    for (load_recording(); !strcmp(gpus[number(device)].action, "hangs") && is_xid_delivered(number(device)); load_recording()) usleep(20000);
    if (!strcmp(gpus[number(device)].action, "lost")) return LOST;
    if (!strcmp(gpus[number(device)].action, "fails")) return 999;
    values->code = values->field == RECOVERY_ACTION && wanted == 1 ? 0 : 3;
    values->type = 1;
    values->value.u = atoi(gpus[number(device)].action);
    return 0;
}
static int is(void *device, const char *action) { load_recording(); return !strcmp(gpus[number(device)].action, action); }
int nvmlDeviceGetMemoryInfo(void *device, unsigned long long total_free_used[3]) {
    unsigned long long used = is(device, "full") ? 79 : 3;
    total_free_used[0] = 80ull << 30, total_free_used[1] = (80 - used) << 30, total_free_used[2] = used << 30;
    return 0;
}
int nvmlDeviceGetHandleByUUID(const char *uuid, void **device) { return nvmlDeviceGetHandleByIndex_v2(atoi(uuid + 4), device); }
int nvmlDeviceGetUtilizationRates(void *device, unsigned gpu_memory[2]) {
    gpu_memory[0] = is(device, "idle") ? 0 : 97, gpu_memory[1] = 40;
    return 0;
}
int nvmlDeviceGetTemperature(void *device, int sensor, unsigned *celsius) { *celsius = is(device, "hot") ? 91 : 60; return 0; }
int nvmlDeviceGetPowerUsage(void *device, unsigned *milliwatts) { *milliwatts = 350200; return 0; }
int nvmlDeviceGetClockInfo(void *device, int type, unsigned *mhz) { *mhz = 1410; return is(device, "idle") ? 3 : 0; }
int nvmlDeviceGetCurrentClocksThrottleReasons(void *device, unsigned long long *bits) {
    *bits = is(device, "hot") ? 0x4c : is(device, "idle");
    return 0;
}
int nvmlDeviceGetTotalEccErrors(void *device, int uncorrected, int since_ever, unsigned long long *errors) {
    *errors = uncorrected && !since_ever ? 2 : 99;
    return 0;
}
int nvmlEventSetWait_v2(void *set, event_data *event, unsigned milliseconds) {
    for (unsigned waited = 0; waited < milliseconds; waited += 20, usleep(20000)) {
        load_recording();
        for (unsigned index = 0; index < count; index++)
            if (is_absent(index)) return 999;
            else if (!is_xid_delivered(index)) {
                delivered[index] = written;
                *event = (event_data){(void *)(long)(index + 1), XID, gpus[index].xid, ~0u, ~0u};
                return 0;
            }
    }
    return TIMEOUT;
}
