/* Preloaded before libfaketime, so that a sleep reaches the kernel with its deadline unchanged. */
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *end, struct timespec *rest) {
    return syscall(SYS_clock_nanosleep, clock, flags, end, rest) == 0 ? 0 : errno;
}
