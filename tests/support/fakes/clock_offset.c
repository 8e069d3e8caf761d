/* Offsets the wall clock of a process that loads this library with LD_PRELOAD. The file named by CLOCK_OFF contains
 * the offset in seconds and may change at any time.
 */
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_REALTIME && !failed) {
        long off = 0;
        FILE *file = fopen(getenv("CLOCK_OFF"), "r");
        if (fscanf(file, "%ld", &off) == 1) now->tv_sec += off;
        fclose(file);
    }
    return failed;
}
