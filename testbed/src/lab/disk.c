// An LD_PRELOAD library that gives fsync the fault for which /run has a file. See disk.rs.
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <unistd.h>

static int exists(const char *path) { return access(path, F_OK) == 0; }

int fsync(int fd) {
    while (exists("/run/disk-hanging")) usleep(50000);
    if (exists("/run/disk-slow")) sleep(3);
    if (exists("/run/disk-full")) {
        errno = ENOSPC;
        return -1;
    }
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) { return fsync(fd); }
