#!/usr/bin/env bash
# Tests the NFS recipe of docs/guide/samba-and-nfs.md with the NFS server and client of Debian 12's kernel, in qemu. Needs root.
# Usage: scripts/test-nfs.sh [TEST...]     A test is a class or method of scripts/reexport/check_nfs.py. Default: all.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/reexport/lib.sh
. "$(dirname "$0")/reexport/lib.sh"

if [ -z "${NFS_TEST_GUEST:-}" ]; then
  [ "$(id -u)" = 0 ] || die "run as root: the guest reads this machine's files"
  need_servers acl fuse3 nfs-kernel-server procps python3
  [ -n "${DFS_BIN:-}" ] || build_for_tests
  exec "$root/scripts/kernel/vm.sh" env NFS_TEST_GUEST=1 DFS_BIN="$(realpath "$bin")" "$root/scripts/test-nfs.sh" "$@"
fi

# NFS 4 exports every directory above an export, but the guest's root is an overlay without file handles.
# The server therefore gets another root, which has the same /mnt.
mkdir -p /run/nfs-root/mnt /run/rpcbind /run/rpc_pipefs /run/lock /var/lib/dfs
for dir in /mnt /var/lib/dfs; do mount -t tmpfs -o mode=755 tmpfs $dir; done
mount --make-shared /mnt
mount --bind /mnt /run/nfs-root/mnt
# The shortest lease and grace period keep the server's restarts short.
printf '%s\n' '[exports]' rootdir=/run/nfs-root '[nfsd]' grace-time=10 lease-time=10 >>/etc/nfs.conf

stop_export() {
  umount --quiet --force --lazy /mnt/projects*
  rpc.nfsd 0
  exportfs -au
  exportfs -f
  [ -n "${passed:-}" ] || dmesg | tail -n 20 >&2
}
start_file_server "$(recipe /etc/fstab | awk '{ print $4 }')"

say "starting the NFS server of Linux $(uname -r)"
rm -f /etc/exports /etc/exports.d/*
add_recipe /etc/sysctl.d/90-nfs.conf
add_recipe /etc/exports
mount -t nfsd nfsd /proc/fs/nfsd
mount -t rpc_pipefs rpc_pipefs /run/rpc_pipefs
sysctl -p /etc/sysctl.d/90-nfs.conf
exportfs -ra
rpcbind
rpc.statd --no-notify
rpc.mountd
nfsdcld
rpc.nfsd

mkdir /mnt/projects /mnt/projects3
mount -t nfs client1:/mnt/dfs/projects /mnt/projects
mount -t nfs -o vers=3 client1:/mnt/dfs/projects /mnt/projects3

run_checks check_nfs.py "$@"
passed=1
