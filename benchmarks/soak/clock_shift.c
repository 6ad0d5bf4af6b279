/* LD_PRELOAD library: adds the seconds in the file $CLOCK_SHIFT_FILE to the wall clock.
 * Monotonic clocks stay as they are, and so do Go programs such as etcd and Docker. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int read_clock(clockid_t clock, struct timespec *now) {
    static int (*next)(clockid_t, struct timespec *);
    if (!next) next = dlsym(RTLD_NEXT, "clock_gettime");
    return next(clock, now);
}

/* Each thread reads the file at most once a second, so all threads jump in the same second. */
static long shift_s(void) {
    static thread_local long shift, read_at;
    struct timespec now;
    read_clock(CLOCK_MONOTONIC, &now);
    if (now.tv_sec != read_at) {
        int saved_errno = errno;
        const char *path = getenv("CLOCK_SHIFT_FILE");
        int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
        char text[32] = "";
        if (file >= 0 && read(file, text, sizeof text - 1) > 0) shift = atol(text);
        if (file >= 0) close(file);
        read_at = now.tv_sec;
        errno = saved_errno;
    }
    return shift;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = read_clock(clock, now);
    if (result == 0 && clock == CLOCK_REALTIME) now->tv_sec += shift_s();
    return result;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}

int gettimeofday(struct timeval *result, void *zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    result->tv_sec = now.tv_sec;
    result->tv_usec = now.tv_nsec / 1000;
    return 0;
}

/* gRPC waits on futexes until a wall-clock time, which the kernel compares with the real clock. */
long shifted_syscall(long, long, long, long, struct timespec *, long, long) __asm__("syscall");
long shifted_syscall(long number, long a, long op, long c, struct timespec *until, long e, long f) {
    static long (*next)(long, ...);
    struct timespec real;
    if (!next) next = dlsym(RTLD_NEXT, "syscall");
    if (number == SYS_futex && (op & FUTEX_CLOCK_REALTIME) && until) {
        real = *until;
        real.tv_sec -= shift_s();
        until = &real;
    }
    return next(number, a, op, c, until, e, f);
}
