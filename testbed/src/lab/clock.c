/* A preloaded library that shifts a process's clocks by the offsets in the file $LAB_CLOCK.
 * It takes no locks, so it is safe in a program that has threads and forks. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static int (*real)(clockid_t, struct timespec *);
static volatile struct { int64_t wall, monotonic; } *offsets;

__attribute__((constructor)) static void start(void) {
    int file = open(getenv("LAB_CLOCK"), O_RDONLY);
    offsets = mmap(NULL, sizeof *offsets, PROT_READ, MAP_SHARED, file, 0);
    if (offsets == MAP_FAILED)
        abort();
    close(file);
    real = dlsym(RTLD_NEXT, "clock_gettime");
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    /* Another library's constructor can run first. */
    if (!real)
        start();
    int result = real(clock, time);
    if (clock == CLOCK_REALTIME)
        time->tv_sec += offsets->wall;
    if (clock == CLOCK_MONOTONIC)
        time->tv_sec += offsets->monotonic;
    return result;
}
