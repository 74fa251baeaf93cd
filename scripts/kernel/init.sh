#!/bin/busybox sh
# Process 1 of the guest that vm.sh boots: mounts the root filesystem, runs /command there, and powers off.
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
mkdir dev/pts dev/shm run/scratch
mount -t devpts devpts dev/pts
mount -t ext4 -o noinit_itable dev/vda run/scratch
chmod 1777 dev/shm run/scratch
chmod 666 dev/fuse
ln -s /proc/self/fd dev/fd
ln -s fd/0 dev/stdin
ln -s fd/1 dev/stdout
ln -s fd/2 dev/stderr
hostname localhost
ip link set lo up
stty -F dev/ttyS1 raw
cp /command /bin/busybox run/

export PATH=/usr/sbin:/usr/bin:/sbin:/bin TERM=dumb HOME=/root TMPDIR=/run/scratch
# A process in a chroot cannot create user namespaces, so switch the root. stty waits until the output has been sent.
exec switch_root /guest /bin/sh -c '
  bash /run/command </dev/null >/dev/ttyS1 2>&1
  echo $? >/dev/ttyS2
  stty -F /dev/ttyS1 raw
  /run/busybox poweroff -nf'
