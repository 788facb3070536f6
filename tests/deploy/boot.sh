#!/bin/sh
# Boots systemd as process 1 of new namespaces. The caller has unshared them.
# The root is the directory $1. Only /usr and the installation $2 come from the real machine, both read-only.
set -eu
root=$1
mount --bind "$root" "$root"
cd "$root"
mkdir -p mnt usr etc var/tmp var/lib var/log proc sys dev run tmp opt/shardraft root home
chmod 1777 tmp var/tmp
ln -sfn ../run var/run
for link in bin sbin lib lib64; do ln -sfn usr/$link $link; done
mount --bind -o ro /usr usr
mount --bind -o ro "$2" opt/shardraft
if [ ! -e etc/passwd ]; then
    cp -a /etc/alternatives /etc/ld.so.cache /etc/os-release /etc/login.defs etc/
    printf 'root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n' > etc/passwd
    printf 'root:x:0:\nnogroup:x:65534:\n' > etc/group
    echo '127.0.0.1 localhost' > etc/hosts
    tr -d - < /proc/sys/kernel/random/uuid > etc/machine-id
fi
# The distribution's boot services would configure the shared kernel, so none of them starts.
for wants in usr/lib/systemd/system/*.target.wants usr/lib/systemd/system-generators; do mount -t tmpfs none "$wants"; done
ln -s ../systemd-journald.service usr/lib/systemd/system/sysinit.target.wants/
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 none run
mount -t tmpfs -o mode=755 none dev
for device in null zero full random urandom tty; do cp -a /dev/$device dev/; done
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
pivot_root . mnt
umount -l /mnt
exec env -i container=other setpriv --bounding-set -sys_module,-sys_time,-sys_boot,-sys_rawio,-syslog \
    /lib/systemd/systemd --unit=multi-user.target
