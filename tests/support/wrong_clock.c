/* With LD_PRELOAD: a process whose wall clock is wrong by the seconds in the file $CLOCKS/NAME, from when it is there.
   NAME is that of a replica, as worker-0, and otherwise runner. What waits until a time of day waits as long as it asked. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static char file[4096];

__attribute__((constructor)) static void find_file(void) {
    const char *folder = getenv("CLOCKS"), *role = getenv("PACELINE_ROLE"), *ordinal = getenv("PACELINE_ORDINAL");
    if (folder && role && ordinal) snprintf(file, sizeof file, "%s/%s-%s", folder, role, ordinal);
    else if (folder) snprintf(file, sizeof file, "%s/runner", folder);
}

static long wrong_by(void) {
    char text[32] = "";
    int before = errno, opened = file[0] ? open(file, O_RDONLY | O_CLOEXEC) : -1;
    if (opened >= 0) {
        if (read(opened, text, sizeof text - 1) < 0) text[0] = 0;
        close(opened);
    }
    errno = before;
    return atol(text);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (!result && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += wrong_by();
    return result;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    int result = syscall(SYS_gettimeofday, now, zone);
    if (!result) now->tv_sec += wrong_by();
    return result;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}

static struct timespec right(const struct timespec *until) {
    struct timespec found = *until;
    if (found.tv_sec > 1000000000) found.tv_sec -= wrong_by(); /* else it counts from the machine's start */
    return found;
}

int pthread_cond_timedwait(pthread_cond_t *restrict condition, pthread_mutex_t *restrict lock,
                           const struct timespec *restrict until) {
    static int (*real)(pthread_cond_t *, pthread_mutex_t *, const struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "pthread_cond_timedwait");
    struct timespec then = right(until);
    return real(condition, lock, &then);
}

int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict until) {
    static int (*real)(sem_t *, const struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "sem_timedwait");
    struct timespec then = right(until);
    return real(semaphore, &then);
}
