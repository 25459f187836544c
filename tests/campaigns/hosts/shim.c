/* Preloaded into a node: delays or fails its syncs, and shifts its clock.

   HOSTS_KNOBS names a file of three 64-bit integers, which the test changes while the node runs: the delay of a sync
   in milliseconds, the errno of a sync or 0, and the offset of the clock in seconds. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum knob { SYNC_MS, SYNC_ERRNO, CLOCK_SECONDS, KNOBS };

static long unset[KNOBS];
static volatile long *knobs = unset;

#define REAL(name) static __typeof__(name) *real; if (!real) real = dlsym(RTLD_NEXT, #name)

__attribute__((constructor)) static void map_knobs(void) {
    const char *path = getenv("HOSTS_KNOBS");
    int descriptor = path ? open(path, O_RDONLY) : -1;
    if (descriptor < 0) return;
    knobs = mmap(NULL, sizeof unset, PROT_READ, MAP_SHARED, descriptor, 0);
    close(descriptor);
}

static int run_sync(int (*real)(int), int descriptor) {
    for (long waited = 0; waited < knobs[SYNC_MS]; waited += 10) usleep(10000);
    if (!knobs[SYNC_ERRNO]) return real(descriptor);
    errno = knobs[SYNC_ERRNO];
    return -1;
}

int fsync(int descriptor) { REAL(fsync); return run_sync(real, descriptor); }
int fdatasync(int descriptor) { REAL(fdatasync); return run_sync(real, descriptor); }

int clock_gettime(clockid_t clock, struct timespec *now) {
    REAL(clock_gettime);
    int failed = real(clock, now);
    if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += knobs[CLOCK_SECONDS];
    return failed;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}
