/* Fake CUDA and NCCL libraries that let PyTorch's real NCCL process groups run without a GPU. Load with LD_PRELOAD.
 *
 * Nothing is computed, and device memory is host memory. Each communicator counts its calls in a shared file under
 * NCCL_DIR. Collectives are asynchronous and complete when all ranks have called them. A collective whose type or
 * size differs between ranks never completes, and neither does any later one.
 */
#include <fcntl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { RANKS = 16, COMMUNICATORS = 64, REMEMBERED = 4096, PAUSE_MICROSECONDS = 200 };
enum { OK = 0, NOT_READY = 600, NO_COLOR = -1, SYSTEM_ERROR = 2, NCCL_VERSION = 23007, CUDA_VERSION = 13000, TO_HOST = 2 };

/* --- NCCL ------------------------------------------------------------------------------------------------------------- */

typedef struct { char text[128]; } unique_id;
typedef struct {
    atomic_int joined, splits[RANKS], colors[RANKS][COMMUNICATORS];
    atomic_long called[RANKS];
    atomic_int kinds[RANKS][REMEMBERED];
} meeting;
typedef struct { char name[256]; meeting *all; long over; int ranks, rank, number, aborted; } communicator;
/* The last call of each communicator that a stream or an event waits for. */
typedef struct { long last[COMMUNICATORS]; } queue;

static communicator communicators[COMMUNICATORS];
static int known;
static queue usual;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

static queue *of(void *stream) { return stream > (void *)2 ? stream : &usual; }
static int is_over(communicator *one, long number) {
    for (; one->over < number && !one->aborted; one->over++) {
        long next = one->over + 1;
        for (int rank = 0; rank < one->ranks; rank++) {
            if (one->all->called[rank] < next) return 0;
            if (one->all->kinds[rank][next % REMEMBERED] != one->all->kinds[0][next % REMEMBERED]) return 0;
        }
    }
    return 1;
}
static int is_done(const queue *one) {
    int done = 1;
    pthread_mutex_lock(&lock);
    for (int number = 0; number < known && done; number++) done = is_over(&communicators[number], one->last[number]);
    pthread_mutex_unlock(&lock);
    return done;
}
static int wait_for(const queue *one) {
    while (!is_done(one)) usleep(PAUSE_MICROSECONDS);
    return OK;
}
static int call(int operation, size_t count, int type, communicator *one, void *stream) {
    int kind = operation + 8 * type + 128 * (int)count;
    long next = one->all->called[one->rank] + 1;
    one->all->kinds[one->rank][next % REMEMBERED] = kind;
    one->all->called[one->rank] = of(stream)->last[one->number] = next;
    return OK;
}
static int join(communicator **one, int ranks, const char *name, int rank) {
    char path[512];
    snprintf(path, sizeof path, "%s/%s", getenv("NCCL_DIR"), name);
    int file = open(path, O_RDWR | O_CREAT, 0600);
    if (ranks > RANKS || known == COMMUNICATORS || file < 0 || ftruncate(file, sizeof(meeting))) return SYSTEM_ERROR;
    meeting *all = mmap(NULL, sizeof(meeting), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    for (all->joined++; all->joined < ranks;) usleep(PAUSE_MICROSECONDS);
    pthread_mutex_lock(&lock);
    *one = &communicators[known];
    **one = (communicator){.all = all, .ranks = ranks, .rank = rank, .number = known};
    snprintf((*one)->name, sizeof(*one)->name, "%s", name);
    known++;
    pthread_mutex_unlock(&lock);
    return OK;
}

int ncclGetVersion(int *version) { *version = NCCL_VERSION; return OK; }
int ncclGetUniqueId(unique_id *id) { snprintf(id->text, sizeof id->text, "%d-%ld", getpid(), random()); return OK; }
int ncclCommInitRankConfig(communicator **one, int ranks, unique_id id, int rank, void *config) {
    return join(one, ranks, id.text, rank);
}
int ncclCommSplit(communicator *one, int color, int key, communicator **part, void *config) {
    char name[256];
    int split = one->all->splits[one->rank], ranks = 0, rank = 0;
    one->all->colors[one->rank][split] = color;
    one->all->splits[one->rank]++;
    for (int other = 0; other < one->ranks; other++) {
        while (one->all->splits[other] <= split) usleep(PAUSE_MICROSECONDS);
        int is_in = one->all->colors[other][split] == color;
        ranks += is_in;
        rank += is_in && other < one->rank;
    }
    *part = NULL;
    snprintf(name, sizeof name, "%.200s-%d-%d", one->name, split, color);
    return color == NO_COLOR ? OK : join(part, ranks, name, rank);
}
int ncclCommUserRank(communicator *one, int *rank) { *rank = one->rank; return OK; }
int ncclCommCount(communicator *one, int *ranks) { *ranks = one->ranks; return OK; }
int ncclCommGetAsyncError(communicator *one, int *error) { *error = OK; return OK; }
int ncclCommRegister(communicator *one, void *data, size_t size, void **handle) { *handle = data; return OK; }
int ncclCommDeregister(communicator *one, void *handle) { return OK; }
int ncclCommAbort(communicator *one) { one->aborted = 1; return OK; }
int ncclCommDestroy(communicator *one) { return OK; }
int ncclCommFinalize(communicator *one) { return OK; }
int ncclGroupStart(void) { return OK; }
int ncclGroupEnd(void) { return OK; }
int ncclAllReduce(void *from, void *to, size_t count, int type, int how, communicator *one, void *stream) {
    return call(1, count, type, one, stream);
}
int ncclBroadcast(void *from, void *to, size_t count, int type, int root, communicator *one, void *stream) {
    return call(2, count, type, one, stream);
}
int ncclBcast(void *data, size_t count, int type, int root, communicator *one, void *stream) { return call(2, count, type, one, stream); }
int ncclAllGather(void *from, void *to, size_t count, int type, communicator *one, void *stream) { return call(3, count, type, one, stream); }
int ncclReduceScatter(void *from, void *to, size_t count, int type, int how, communicator *one, void *stream) {
    return call(4, count, type, one, stream);
}

/* --- streams and events ----------------------------------------------------------------------------------------------- */

int cudaStreamCreateWithPriority(void **stream, unsigned flags, int priority) { *stream = calloc(1, sizeof(queue)); return OK; }
int cudaStreamQuery(void *stream) { return is_done(of(stream)) ? OK : NOT_READY; }
int cudaStreamSynchronize(void *stream) { return wait_for(of(stream)); }
int cudaStreamIsCapturing(void *stream, int *is) { *is = 0; return OK; }
int cudaStreamGetCaptureInfo(void *stream, int *is, void *id, void *graph, void *nodes, void *edges, void *count) {
    return cudaStreamIsCapturing(stream, is);
}
int cudaThreadExchangeStreamCaptureMode(int *mode) { return OK; }
int cudaStreamWaitEvent(void *stream, queue *event, unsigned flags) {
    for (int number = 0; number < COMMUNICATORS; number++)
        if (of(stream)->last[number] < event->last[number]) of(stream)->last[number] = event->last[number];
    return OK;
}
int cudaEventCreateWithFlags(void **event, unsigned flags) { *event = calloc(1, sizeof(queue)); return OK; }
int cudaEventDestroy(void *event) { free(event); return OK; }
int cudaEventRecord(queue *event, void *stream) { *event = *of(stream); return OK; }
int cudaEventRecordWithFlags(queue *event, void *stream, unsigned flags) { return cudaEventRecord(event, stream); }
int cudaEventQuery(queue *event) { return is_done(event) ? OK : NOT_READY; }
int cudaEventSynchronize(queue *event) { return wait_for(event); }
int cudaEventElapsedTime(float *milliseconds, queue *from, queue *to) { *milliseconds = 1; return OK; }

/* --- the GPU ---------------------------------------------------------------------------------------------------------- */

static const size_t MEMORY_BYTES = 1ul << 30;
typedef struct { char name[288]; size_t memory; char a[12]; int warp; char b[8]; int threads; char c[36]; int major, minor;
                 char d[16]; int processors; char e[216]; int threads_each; char f[400]; } properties;
int cudaGetDeviceProperties(properties *found, int device) {
    *found = (properties){.name = "none", .memory = MEMORY_BYTES, .warp = 32, .threads = 1024, .major = 9, .processors = 1,
                          .threads_each = 2048};
    return OK;
}
int cudaGetDeviceCount(int *count) { *count = RANKS; return OK; }
static _Thread_local int current;
int cudaGetDevice(int *device) { *device = current; return OK; }
int cudaSetDevice(int device) { current = device; return OK; }
int cudaDeviceSynchronize(void) { return wait_for(&usual); }
int cudaDriverGetVersion(int *version) { *version = CUDA_VERSION; return OK; }
int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) { *least = 0; *greatest = -5; return OK; }
int cudaDeviceGetAttribute(int *value, int attribute, int device) { *value = 0; return OK; }
int cudaMemGetInfo(size_t *free, size_t *total) { *free = *total = MEMORY_BYTES; return OK; }
int cudaMalloc(void **data, size_t size) { *data = aligned_alloc(512, (size + 511) & ~511ul); return OK; }
int cudaFree(void *data) { free(data); return OK; }
int cudaHostAlloc(void **data, size_t size, unsigned flags) { return cudaMalloc(data, size); }
int cudaFreeHost(void *data) { return cudaFree(data); }
int cudaMemcpyAsync(void *to, void *from, size_t size, int kind, void *stream) {
    if (kind == TO_HOST) wait_for(of(stream));
    memmove(to, from, size);
    return OK;
}
int cudaMemsetAsync(void *data, int value, size_t size, void *stream) { memset(data, value, size); return OK; }
int cudaGetLastError(void) { return OK; }
int cudaPeekAtLastError(void) { return OK; }
int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *active) { *active = 1; return OK; }
typedef struct { unsigned x, y, z; } extent;
int cudaLaunchKernel(void *function, extent grid, extent block, void **arguments, size_t shared, void *stream) { return OK; }
