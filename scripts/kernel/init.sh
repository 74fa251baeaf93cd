#!/bin/busybox sh
# Process 1 of the guest that vm.sh boots: mounts the root filesystem, runs /command there, and powers off.
# The kernel's command line sets `output` and `status` to their ports, and `boot` to systemd if that is to start the command.
# shellcheck shell=dash
set -eu
/bin/busybox --install -s /bin
while read -r module; do insmod "/modules/$module"; done </modules/order
mkdir /host /changes /guest
mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=512000 host /host
mount -t tmpfs tmpfs /changes
mkdir /changes/upper /changes/work
mount -t overlay -o lowerdir=/host,upperdir=/changes/upper,workdir=/changes/work overlay /guest

cd /guest
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t fusectl fusectl sys/fs/fuse/connections
mount -t devtmpfs devtmpfs dev
mount -t tmpfs tmpfs run
mkdir dev/pts dev/shm run/scratch run/share
mount -t devpts devpts dev/pts
mount -t ext4 -o noinit_itable dev/vda run/scratch
if grep -qs '^share' sys/bus/virtio/drivers/9pnet_virtio/*/mount_tag; then
  mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000 share run/share
fi
chmod 1777 dev/shm run/scratch
chmod 666 dev/fuse
ln -s /proc/self/fd dev/fd
ln -s fd/0 dev/stdin
ln -s fd/1 dev/stdout
ln -s fd/2 dev/stderr
hostname localhost
ip link set lo up
cp /command /bin/busybox run/
# The open descriptor keeps the port's settings. stty waits until the output has been sent.
cat >run/main <<END
export PATH=/usr/sbin:/usr/bin:/sbin:/bin TERM=dumb HOME=/root TMPDIR=/run/scratch
exec </dev/null >/dev/${output:?} 2>&1
stty raw <&1
bash /run/command
echo \$? >/dev/${status:?}
stty raw <&1
/run/busybox poweroff -nf
END

# A process in a chroot cannot create user namespaces, so switch the root.
[ "${boot:-}" = systemd ] || exec switch_root /guest /bin/sh /run/main
mkdir -p run/systemd/system
printf '%s\n' '[Unit]' 'Wants=basic.target' '[Service]' 'ExecStart=/bin/sh /run/main' >run/systemd/system/main.service
exec switch_root /guest /lib/systemd/systemd --unit=main.service
