/* A library for LD_PRELOAD that gives a Linux process some limits of macOS. It tests neither kqueue nor durability.

   - /proc does not exist, except for ps.
   - /.vol/DEVICE/INODE leads to a directory, but here only to one that the process has open.
   - LMDB sees pages of 16 KiB.
   - The only loopback address is 127.0.0.1, and the path of a Unix socket has at most 103 bytes. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/un.h>
#include <unistd.h>

enum { PAGE_BYTES = 16384, SOCKET_PATH_BYTES_MAX = 103, PATH_BYTES_MAX = 4200, DESCRIPTORS_SEARCHED = 2048 };

#define NEXT(name) ((__typeof__(name) *)dlsym(RTLD_NEXT, #name))
#define PATH(path) linux_path(path, (char[PATH_BYTES_MAX]){0})
#define MODE_AFTER(flags) ({ va_list rest; va_start(rest, flags); int mode = va_arg(rest, int); va_end(rest); mode; })

static const char *linux_path(const char *path, char *buffer) {
    unsigned long device, inode;
    int end = 0, saved_errno = errno;
    struct stat status;
    if (path && !strncmp(path, "/proc/", 6) && strcmp(program_invocation_short_name, "ps"))
        return "/nonexistent/proc";
    if (!path || sscanf(path, "/.vol/%lu/%lu%n", &device, &inode, &end) != 2)
        return path;
    for (int fd = 0; fd < DESCRIPTORS_SEARCHED && !buffer[0]; fd++)
        /* The dot hides the symbolic link, which macOS does not have. */
        if (!fstat(fd, &status) && status.st_dev == device && status.st_ino == inode && status.st_nlink)
            snprintf(buffer, PATH_BYTES_MAX, "/proc/self/fd/%d/.%s", fd, path + end);
    errno = saved_errno;
    return buffer[0] ? buffer : path;
}

int open(const char *p, int f, ...) { return NEXT(open)(PATH(p), f, MODE_AFTER(f)); }
int open64(const char *p, int f, ...) { return NEXT(open64)(PATH(p), f, MODE_AFTER(f)); }
FILE *fopen(const char *p, const char *m) { return NEXT(fopen)(PATH(p), m); }
FILE *fopen64(const char *p, const char *m) { return NEXT(fopen64)(PATH(p), m); }
DIR *opendir(const char *p) { return NEXT(opendir)(PATH(p)); }
int stat(const char *p, struct stat *s) { return NEXT(stat)(PATH(p), s); }
int stat64(const char *p, struct stat64 *s) { return NEXT(stat64)(PATH(p), s); }
int lstat64(const char *p, struct stat64 *s) { return NEXT(lstat64)(PATH(p), s); }
int statvfs64(const char *p, struct statvfs64 *s) { return NEXT(statvfs64)(PATH(p), s); }
ssize_t readlink(const char *p, char *b, size_t n) { return NEXT(readlink)(PATH(p), b, n); }
int mkdir(const char *p, mode_t m) { return NEXT(mkdir)(PATH(p), m); }
int chmod(const char *p, mode_t m) { return NEXT(chmod)(PATH(p), m); }
int chown(const char *p, uid_t u, gid_t g) { return NEXT(chown)(PATH(p), u, g); }
int access(const char *p, int m) { return NEXT(access)(PATH(p), m); }
int rmdir(const char *p) { return NEXT(rmdir)(PATH(p)); }
int chdir(const char *p) { return NEXT(chdir)(PATH(p)); }
int unlink(const char *p) { return NEXT(unlink)(PATH(p)); }
int link(const char *p, const char *q) { return NEXT(link)(PATH(p), PATH(q)); }
int rename(const char *p, const char *q) { return NEXT(rename)(PATH(p), PATH(q)); }
int utimensat(int d, const char *p, const struct timespec t[2], int f) { return NEXT(utimensat)(d, PATH(p), t, f); }

static int fail(int error) {
    errno = error;
    return -1;
}

static int call_with_address(__typeof__(bind) *call, int fd, const struct sockaddr_un *given, socklen_t size) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    if (given->sun_family != AF_UNIX || !given->sun_path[0])
        return call(fd, given, size);
    if (strnlen(given->sun_path, sizeof given->sun_path) > SOCKET_PATH_BYTES_MAX)
        return fail(ENAMETOOLONG);
    strncpy(address.sun_path, PATH(given->sun_path), sizeof address.sun_path - 1);
    return call(fd, &address, sizeof address);
}

int bind(int fd, __CONST_SOCKADDR_ARG address, socklen_t size) {
    const char *ip = address.__sockaddr__->sa_data + 2;
    if (address.__sockaddr__->sa_family == AF_INET && ip[0] == 127 && memcmp(ip, (char[]){127, 0, 0, 1}, 4))
        return fail(EADDRNOTAVAIL);
    return call_with_address(NEXT(bind), fd, address.__sockaddr_un__, size);
}

int connect(int fd, __CONST_SOCKADDR_ARG address, socklen_t size) {
    return call_with_address(NEXT(connect), fd, address.__sockaddr_un__, size);
}

/* Other callers need the real page size. */
long sysconf(int name) {
    Dl_info caller;
    if (name == _SC_PAGESIZE && dladdr(__builtin_return_address(0), &caller) && strstr(caller.dli_fname, "lmdb"))
        return PAGE_BYTES;
    return NEXT(sysconf)(name);
}
