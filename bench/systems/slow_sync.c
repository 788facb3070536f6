/* Runs a command on a simulated slow disk: slow_sync DELAY_FILE PROGRAM [ARGUMENT...]. See slow_sync.py.

   A seccomp filter stops the program in each call that can sync. A child process lets the call continue after the
   number of nanoseconds in DELAY_FILE. The program keeps the process id, so signals and CPU time are its own. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <pthread.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

/* This many syncs can wait side by side, as they do on a network disk. */
#define THREADS 16

/* Linux 5.19 added this flag. Without it, each of Go's frequent signals would restart a delay. */
#ifndef SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
#define SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV (1UL << 5)
#endif

#define STOP_IN(call) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 1), BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF)

static int listener, delay_file;

static int checked(long result, const char *action) {
    if (result < 0) {
        perror(action);
        exit(2);
    }
    return result;
}

static int install_filter(void) {
    struct sock_filter steps[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        STOP_IN(SYS_fsync),
        STOP_IN(SYS_fdatasync),
        STOP_IN(SYS_pwrite64),
        STOP_IN(SYS_pwritev),
        STOP_IN(SYS_pwritev2),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {.len = sizeof steps / sizeof steps[0], .filter = steps};
    /* Without SPEC_ALLOW, a filter can turn on mitigations that slow the whole program down. */
    unsigned long flags =
        SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV | SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    checked(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), "prctl");
    return checked(syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program), "a slow disk needs Linux 5.19");
}

static int is_sync(const struct seccomp_notif *call) {
    if (call->data.nr == SYS_fsync || call->data.nr == SYS_fdatasync)
        return 1;
    if (call->data.nr == SYS_pwritev2 && (call->data.args[5] & (RWF_DSYNC | RWF_SYNC)))
        return 1;
    char path[64];
    unsigned flags = 0;
    snprintf(path, sizeof path, "/proc/%u/fdinfo/%d", call->pid, (int)call->data.args[0]);
    FILE *description = fopen(path, "r");
    if (description == NULL)
        return 0; /* The descriptor is invalid, or the caller was killed. */
    int is_known = fscanf(description, "pos: %*d flags: %o", &flags) == 1;
    fclose(description);
    return is_known && (flags & O_DSYNC);
}

static void *serve(void *unused) {
    for (;;) {
        struct seccomp_notif call;
        memset(&call, 0, sizeof call);
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) < 0)
            continue; /* A signal has withdrawn the call. */
        int64_t nanoseconds = 0;
        checked(pread(delay_file, &nanoseconds, sizeof nanoseconds, 0), "reading the delay");
        if (nanoseconds > 0 && is_sync(&call))
            nanosleep(&(struct timespec){nanoseconds / 1000000000, nanoseconds % 1000000000}, NULL);
        struct seccomp_notif_resp answer = {.id = call.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &answer);
    }
    return unused;
}

int main(int count, char **arguments) {
    if (count < 3) {
        fputs("usage: slow_sync DELAY_FILE PROGRAM [ARGUMENT...]\n", stderr);
        return 2;
    }
    delay_file = checked(open(arguments[1], O_RDONLY | O_CLOEXEC), arguments[1]);
    int program = checked(syscall(SYS_pidfd_open, getpid(), 0), "pidfd_open");
    listener = install_filter();
    if (checked(fork(), "fork") > 0)
        checked(execvp(arguments[2], arguments + 2), arguments[2]);
    for (int number = 0; number < THREADS; number++) {
        pthread_t thread;
        if (pthread_create(&thread, NULL, serve, NULL) != 0)
            checked(-1, "pthread_create");
    }
    /* The descriptor becomes readable when the program has exited. */
    while (poll(&(struct pollfd){.fd = program, .events = POLLIN}, 1, -1) < 0)
        continue;
    return 0;
}
