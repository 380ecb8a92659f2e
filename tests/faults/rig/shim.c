/* An LD_PRELOAD library that makes fsync and fdatasync fail or run slowly, and shifts the wall clock.
 *
 * NEMESIS_SHIM names a control file, which is mapped into memory and consulted on every call. The rig maps the same
 * file to change the behaviour and read the counters. `struct control` must match `_FIELDS` in shim.py. Only the
 * real-time clocks are shifted; the monotonic clocks are not.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

struct control {
    int64_t wall_shift_ns; /* added to the wall clock */
    int64_t sync_delay_ns; /* how long to sleep before each sync */
    int64_t sync_errno;    /* errno with which syncs fail; 0 to sync normally, -1 to fake success */
    int64_t wall_reads;    /* number of clock readings that were shifted */
    int64_t syncs_slowed;
    int64_t syncs_failed;
};

static struct control no_faults;
static struct control *control = &no_faults;

__attribute__((constructor)) static void map_control(void)
{
    const char *path = getenv("NEMESIS_SHIM");
    if (path == NULL)
        return;
    int fd = open(path, O_RDWR | O_CLOEXEC);
    if (fd < 0)
        return;
    void *at = mmap(NULL, sizeof(struct control), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    if (at != MAP_FAILED)
        control = at;
}

static int sync_with(int fd, long call)
{
    int64_t delay = __atomic_load_n(&control->sync_delay_ns, __ATOMIC_SEQ_CST);
    if (delay > 0) {
        struct timespec pause = {delay / 1000000000, delay % 1000000000};
        __atomic_fetch_add(&control->syncs_slowed, 1, __ATOMIC_SEQ_CST);
        nanosleep(&pause, NULL);
    }
    int64_t error = __atomic_load_n(&control->sync_errno, __ATOMIC_SEQ_CST);
    if (error == -1)
        return 0;
    if (error != 0) {
        __atomic_fetch_add(&control->syncs_failed, 1, __ATOMIC_SEQ_CST);
        errno = (int)error;
        return -1;
    }
    return (int)syscall(call, fd);
}

int fsync(int fd) { return sync_with(fd, SYS_fsync); }
int fdatasync(int fd) { return sync_with(fd, SYS_fdatasync); }

static __thread int64_t last_shift_ns; /* the shift in this thread's last reading of the wall clock */

static void shift(struct timespec *at)
{
    int64_t shift_ns = __atomic_load_n(&control->wall_shift_ns, __ATOMIC_SEQ_CST);
    last_shift_ns = shift_ns;
    if (shift_ns == 0)
        return;
    int64_t total_ns = (int64_t)at->tv_sec * 1000000000 + at->tv_nsec + shift_ns;
    at->tv_sec = total_ns / 1000000000;
    at->tv_nsec = total_ns % 1000000000;
    __atomic_fetch_add(&control->wall_reads, 1, __ATOMIC_SEQ_CST);
}

int clock_gettime(clockid_t clock, struct timespec *at)
{
    static int (*real)(clockid_t, struct timespec *);
    if (real == NULL)
        real = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int result = real != NULL ? real(clock, at) : (int)syscall(SYS_clock_gettime, clock, at);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        shift(at);
    return result;
}

/* A Python that was built without sem_clockwait computes the deadline of every timed wait from the wall clock. The
 * kernel compares it with the true time, so the shift must be taken out again. */
int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict deadline)
{
    static int (*real)(sem_t *, const struct timespec *);
    if (real == NULL)
        real = (int (*)(sem_t *, const struct timespec *))dlsym(RTLD_NEXT, "sem_timedwait");
    struct timespec unshifted = *deadline;
    unshifted.tv_sec -= last_shift_ns / 1000000000;
    return real(semaphore, &unshifted);
}

time_t time(time_t *out)
{
    struct timespec at;
    clock_gettime(CLOCK_REALTIME, &at);
    if (out != NULL)
        *out = at.tv_sec;
    return at.tv_sec;
}

int gettimeofday(struct timeval *restrict out, void *restrict zone)
{
    struct timespec at;
    (void)zone;
    clock_gettime(CLOCK_REALTIME, &at);
    out->tv_sec = at.tv_sec;
    out->tv_usec = at.tv_nsec / 1000;
    return 0;
}
