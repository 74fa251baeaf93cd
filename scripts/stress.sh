#!/usr/bin/env bash
# fio with verification, dbench and stress-ng's filesystem stressors on a mounted cluster of its own, then `dfs fsck`. Exits 1
# when one of them fails, or a stressor skips its work.
# Usage: scripts/stress.sh [SECONDS]    of each stressor (default 1); dbench runs ten times as long
. "$(dirname "$0")/lib.sh"
seconds=${1:-1}
need_packages fuse3 e2fsprogs fio dbench stress-ng
need_fuse
[ -x "$bin/dfs-fuse" ] || build_release
start_cluster_apart --replicas 2 --chunk-size 1048576
# Some stressors become another user.
chmod 755 "$disk"
out=$work/out
# run WHAT COMMAND...
run() { (cd "$mnt" && timeout --kill-after=10 $((300 + 20 * seconds)) "${@:2}") >"$out" 2>&1 || failed "$1"; }
failed() { tail -n 30 "$out"; die "$1 failed"; }

say "fio"
# Each is read back once more by a mount that has never seen it.
jobs=(
  "--name=stream --rw=write --bs=1M"
  "--name=unaligned --rw=randwrite --bs=6700"
  "--name=direct --rw=randwrite --bs=16k --ioengine=libaio --direct=1 --iodepth=16"
  "--name=mapped --rw=randwrite --bs=8k --ioengine=mmap"
  "--name=synced --rw=randwrite --bs=64k --fsync=16"
)
fio_all() {
  local job
  for job in "${jobs[@]}"; do
    # shellcheck disable=SC2086
    run "fio $job $*" fio $job --size=16M --numjobs=2 --verify=crc32c --verify_fatal=1 --verify_state_save=0 "$@"
    grep -q '^ *READ:' "$out" || failed "fio $job read nothing, and"
  done
}
fio_all --end_fsync=1
dev stop mount >/dev/null
dev start mount >/dev/null
fio_all --verify_only
echo "${#jobs[@]} ways to write, verified twice"

say "dbench"
run dbench dbench -D . -t $((10 * seconds)) 4
! grep -q 'ERROR\|failed' <(grep -v 'barrier semaphore' "$out") || failed dbench
grep '^Throughput' "$out"

say "stress-ng"
# Of its class `filesystem` these are left out:
#   bind-mount, binderfs, dup, eventfd, fstat, getdent, handle, procfs   touch no file in the directory that they are given
#   fanotify, io, iomix            watch or sync all filesystems of the machine, those of other tests too
#   chattr, inode-flags, verity    ioctls of local filesystems, which dfs does not serve
#   fiemap                         FUSE does not hand it on
stressors=(
  access chdir chmod chown copy-file dentry dir dirdeep dirmany dnotify fallocate fcntl file-ioctl filename flock fpunch fsize hdd
  inotify ioprio lease link locka lockf lockofd mknod open rename symlink sync-file touch utime xattr
  aio aiol msync readahead revio seek
)
for stressor in "${stressors[@]}"; do
  mkdir -m 777 "$mnt/stress"
  run "$stressor" stress-ng "--$stressor" 2 --timeout "$seconds" --verify --temp-path "$mnt/stress"
  ! grep -q 'fail:\|skipping' "$out" || failed "$stressor"
  rm -r "$mnt/stress"
done
echo "${#stressors[@]} stressors"

say "fsck"
"$bin/dfs" --master "$master" fsck
