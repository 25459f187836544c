/* Emulates a slower disk. With this library in LD_PRELOAD, each sync first sleeps for DELAY_NANOSECONDS. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>

#define DELAY(name)                                                                              \
    int name(int descriptor) {                                                                   \
        static int (*original)(int);                                                             \
        struct timespec left = {DELAY_NANOSECONDS / 1000000000, DELAY_NANOSECONDS % 1000000000}; \
        if (!original)                                                                           \
            original = dlsym(RTLD_NEXT, #name);                                                  \
        while (nanosleep(&left, &left))                                                          \
            ;                                                                                    \
        return original(descriptor);                                                             \
    }

DELAY(fsync)
DELAY(fdatasync)
