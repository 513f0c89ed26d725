#!/bin/sh
# Boots systemd on a scratch root. It must run as process 1 of new namespaces: see systemd_machines.py.
# Arguments: the host name, an empty directory for the root, the directory for /opt, and pairs of a source and a target
# to mount read-only.
set -eu
[ $$ = 1 ] || { echo "must be process 1 of its namespaces" >&2; exit 1; }
name=$1 root=$2 opt=$3
shift 3

bind_read_only() {
    mkdir -p "$2"
    mount --bind -o ro "$1" "$2"
}

mount -t tmpfs -o mode=755 scratch "$root"
cd "$root"
mkdir -p dev etc home old proc run srv sys var/lib var/log
mkdir -m 700 root
mkdir -m 1777 tmp var/tmp
bind_read_only /usr usr
for link in bin sbin lib lib64; do
    [ ! -L "/$link" ] || ln -s "$(readlink "/$link")" "$link"
done
mkdir opt
mount --bind "$opt" opt
while [ $# -gt 0 ]; do
    bind_read_only "$1" "./$2"
    shift 2
done

# Only what the programs need. The machine's users, units and resolver stay outside.
cp -a /etc/alternatives /etc/ld.so.cache /etc/login.defs /etc/pam.d /etc/security etc/
echo 'root:x:0:0::/root:/bin/sh' >etc/passwd
echo 'root:x:0:' >etc/group
printf 'passwd: files\ngroup: files\nhosts: files\n' >etc/nsswitch.conf
hostname "$name"

# These are the only units, so nothing sets up devices, clocks or kernel parameters.
mkdir -p etc/systemd/system
for unit in systemd-journald.service systemd-journald.socket systemd-journald-dev-log.socket; do
    grep -v audit "/usr/lib/systemd/system/$unit" >"etc/systemd/system/$unit"
done
for target in sysinit basic shutdown; do
    printf '[Unit]\nDefaultDependencies=no\n' >"etc/systemd/system/$target.target"
done
printf '[Unit]\nWants=systemd-journald.service\nAfter=systemd-journald.service\n' >etc/systemd/system/multi-user.target
printf '[Journal]\nReadKMsg=no\nAudit=no\n' >etc/systemd/journald.conf
for directory in system system-generators; do
    mount -t tmpfs -o ro empty "usr/lib/systemd/$directory"
done

mount -t tmpfs -o mode=755 dev dev
for device in null zero full random urandom tty; do
    cp -a "/dev/$device" dev/
done
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
mount -t proc proc proc
bind_read_only proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup

pivot_root . old
umount --lazy /old
ip link set lo up
exec env -i container=test /usr/bin/setpriv \
    --bounding-set -sys_module,-sys_time,-sys_boot,-sys_rawio,-syslog,-audit_control,-audit_read,-mac_admin \
    /usr/lib/systemd/systemd --unit=multi-user.target
