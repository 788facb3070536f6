/* Simulates a slow disk: every sync and every O_DSYNC write returns SLOW_SYNC_NS nanoseconds later.

   The library is loaded with LD_PRELOAD, so the delay occurs where a slow disk would cause it, and the server runs
   unmodified. See slow_sync.py. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static void take_longer(void) {
    const char *text = getenv("SLOW_SYNC_NS");
    long nanoseconds = text == NULL ? 0 : atol(text);
    struct timespec delay = {nanoseconds / 1000000000, nanoseconds % 1000000000};
    nanosleep(&delay, NULL);
}

static ssize_t written(int fd, ssize_t bytes) {
    int flags = fcntl(fd, F_GETFL);
    if (flags != -1 && (flags & O_DSYNC) != 0)
        take_longer();
    return bytes;
}

static int synced(int result) {
    take_longer();
    return result;
}

#define NEXT(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

ssize_t pwrite(int fd, const void *data, size_t size, off_t at) { return written(fd, NEXT(pwrite)(fd, data, size, at)); }

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at) {
    return written(fd, NEXT(pwrite64)(fd, data, size, at));
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t at) {
    return written(fd, NEXT(pwritev)(fd, parts, count, at));
}

ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t at) {
    return written(fd, NEXT(pwritev64)(fd, parts, count, at));
}

ssize_t pwritev2(int fd, const struct iovec *parts, int count, off_t at, int flags) {
    return written(fd, NEXT(pwritev2)(fd, parts, count, at, flags));
}

ssize_t pwritev64v2(int fd, const struct iovec *parts, int count, off64_t at, int flags) {
    return written(fd, NEXT(pwritev64v2)(fd, parts, count, at, flags));
}

int fdatasync(int fd) { return synced(NEXT(fdatasync)(fd)); }

int fsync(int fd) { return synced(NEXT(fsync)(fd)); }
