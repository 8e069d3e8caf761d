/* Makes the monotonic clock of a process that loads this library with LD_PRELOAD run TIME_SCALE times as fast, and shortens
 * its waits to match. All such processes read the same time. The wall clock is unchanged, so certificates, tokens and S3
 * signatures stay valid.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/select.h>
#include <time.h>

#define BILLION 1000000000LL
/* Calls the C library's own version of a function. */
#define REAL(name) ({ static void *found; if (!found) found = dlsym(RTLD_NEXT, #name); (__typeof__(&name))found; })

static long long scale = 1;

__attribute__((constructor)) static void read_scale(void) {
    if (getenv("TIME_SCALE")) scale = atoi(getenv("TIME_SCALE"));
}

static int is_monotonic(clockid_t clock) { return clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE; }

/* Converts a scaled duration or monotonic time to a real one. It rounds up, so that no wait ends early. */
static struct timespec to_real(const struct timespec *time) {
    long long nanoseconds = (time->tv_sec % scale * BILLION + time->tv_nsec + scale - 1) / scale;
    return (struct timespec){time->tv_sec / scale + nanoseconds / BILLION, nanoseconds % BILLION};
}

static int to_real_milliseconds(int timeout) { return timeout <= 0 ? timeout : (timeout + scale - 1) / scale; }

int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = REAL(clock_gettime)(clock, now);
    if (!failed && is_monotonic(clock)) {
        long long nanoseconds = now->tv_nsec * scale;
        *now = (struct timespec){now->tv_sec * scale + nanoseconds / BILLION, nanoseconds % BILLION};
    }
    return failed;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    struct timespec real = is_monotonic(clock) ? to_real(time) : *time;
    return REAL(clock_nanosleep)(clock, flags, &real, left);
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *deadline) {
    struct timespec real = is_monotonic(clock) ? to_real(deadline) : *deadline;
    return REAL(sem_clockwait)(semaphore, clock, &real);
}

int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *mutex, clockid_t clock, const struct timespec *deadline) {
    struct timespec real = is_monotonic(clock) ? to_real(deadline) : *deadline;
    return REAL(pthread_cond_clockwait)(condition, mutex, clock, &real);
}

/* A condition does not reveal its clock, but only wall times are more than a billion seconds after their epoch. */
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    return pthread_cond_clockwait(condition, mutex, deadline->tv_sec < BILLION ? CLOCK_MONOTONIC : CLOCK_REALTIME, deadline);
}

int epoll_wait(int poller, struct epoll_event *events, int count, int timeout) {
    return REAL(epoll_wait)(poller, events, count, to_real_milliseconds(timeout));
}

int epoll_pwait(int poller, struct epoll_event *events, int count, int timeout, const sigset_t *mask) {
    return REAL(epoll_pwait)(poller, events, count, to_real_milliseconds(timeout), mask);
}

int poll(struct pollfd *files, nfds_t count, int timeout) { return REAL(poll)(files, count, to_real_milliseconds(timeout)); }

int select(int count, fd_set *readable, fd_set *writable, fd_set *failed, struct timeval *timeout) {
    if (timeout) {
        struct timespec real = to_real(&(struct timespec){timeout->tv_sec, timeout->tv_usec * 1000});
        *timeout = (struct timeval){real.tv_sec, real.tv_nsec / 1000};
    }
    return REAL(select)(count, readable, writable, failed, timeout);
}
