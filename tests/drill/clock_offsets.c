/* Preloaded into the drill's processes: adds the two offsets in the file $DRILL_CLOCK to their clocks.
 *
 * libfaketime has one offset for all clocks. The drill needs two in the same process: a wrong clock
 * moves only the time of day, and passing time moves the monotonic clocks as well.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define REAL(name)                 \
    static __typeof__(name) *real; \
    if (!real) real = dlsym(RTLD_NEXT, #name)

/* Whole seconds: for the time of day, and for the monotonic clocks. */
static const volatile int64_t *offsets;

__attribute__((constructor)) static void map_offsets(void) {
    int file = open(getenv("DRILL_CLOCK"), O_RDONLY);
    offsets = mmap(NULL, 2 * sizeof *offsets, PROT_READ, MAP_SHARED, file, 0);
    if (offsets == MAP_FAILED) abort();
    close(file);
}

static int64_t offset(clockid_t clock) {
    if (!offsets) return 0; /* another library's constructor runs first */
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) return offsets[0];
    if (clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE) return offsets[1];
    return clock == CLOCK_BOOTTIME ? offsets[1] : 0;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    REAL(clock_gettime);
    int result = real(clock, now);
    if (result == 0) now->tv_sec += offset(clock);
    return result;
}

int gettimeofday(struct timeval *now, void *zone) {
    REAL(gettimeofday);
    int result = real(now, zone);
    if (result == 0) now->tv_sec += offset(CLOCK_REALTIME);
    return result;
}

time_t time(time_t *copy) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (copy) *copy = now.tv_sec;
    return now.tv_sec;
}

/* The kernel compares deadlines with the real clocks. */
static struct timespec real_deadline(clockid_t clock, const struct timespec *deadline) {
    int64_t seconds = deadline->tv_sec - offset(clock);
    return (struct timespec){seconds < 0 ? 0 : seconds, deadline->tv_nsec};
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *end, struct timespec *rest) {
    REAL(clock_nanosleep);
    struct timespec moved = flags & TIMER_ABSTIME ? real_deadline(clock, end) : *end;
    return real(clock, flags, &moved, rest);
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *end) {
    REAL(sem_clockwait);
    struct timespec moved = real_deadline(clock, end);
    return real(semaphore, clock, &moved);
}

int sem_timedwait(sem_t *semaphore, const struct timespec *end) {
    return sem_clockwait(semaphore, CLOCK_REALTIME, end);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex,
                           const struct timespec *end) {
    /* A condition doesn't tell its clock, but no machine has been up for thirty years. */
    clockid_t clock = end->tv_sec > 1000000000 ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    struct timespec moved = real_deadline(clock, end);
    return pthread_cond_clockwait(condition, mutex, clock, &moved);
}
