#!/usr/bin/env bash
# Measures the space that snapshots of a disk image take, before and after a repair and a drain, beside a local btrfs.
# Needs root and /dev/fuse. The method is in docs/bench/protection.md.
#
# Usage: scripts/bench-snapshots.sh [xfs|btrfs [IMAGE_MIB [SNAPSHOTS]]]    (default: xfs 1024 24)
# DFS_BIN names the directory of the programs to measure; without it the packages' optimised build is made.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
filesystem=${1:-xfs} mib=${2:-1024} snapshots=${3:-24}
[[ $filesystem =~ ^(xfs|btrfs)$ && $mib =~ ^[1-9][0-9]*$ && $snapshots =~ ^[1-9][0-9]*$ ]] ||
  die "usage: ${0##*/} [xfs|btrfs [IMAGE_MIB [SNAPSHOTS]]]"
[ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems"
need_packages jq fuse3 acl fio curl xfsprogs btrfs-progs
need_fuse
build_optimised
start_cluster --secure --masters 3 --servers 3 -- master --close-after 2s --repair-delay 3s
export PATH=$bin:$PATH DFS_MASTER=$master DFS_CREDENTIAL=$work/cluster/admin.credential
trap 'code=$?; set +e; umount -l "$work"/cluster/cs?/disk "$work/local"; (exit $code); stop_cluster' EXIT

# make_disk FILESYSTEM DIRECTORY
make_disk() {
  mkdir -p "$2"
  truncate -s "$((4 * mib + 1024))M" "$2.image"
  "mkfs.$1" -q "$2.image" >/dev/null
  mount -o loop "$2.image" "$2"
}

# used DIRECTORY: prints the KiB in use on its filesystem, without a chunk server's fixed reserve for packs.
used() {
  local reserve=0
  [ ! -e "$1/packs/reserve" ] || reserve=$(du -k "$1/packs/reserve" | cut -f1)
  sync -f "$1"
  echo $(($(df -k --output=used "$1" | tail -n 1) - reserve))
}

# sent SERVER: prints the KiB that it has sent.
sent() { curl -fsS "http://$(dev admin "$1")/metrics" | awk '/^dfs_chunkserver_sent_bytes_total/ { printf "%d", $2 / 1024 }'; }

# report NAME KIB BASELINE_KIB
report() { awk -v name="$1" -v kib="$2" -v base="$3" 'BEGIN { printf "%-48s %8.1f MiB  %5.2f times\n", name, kib / 1024, kib / base }'; }

# change FILE SEED: makes 1 MiB of random writes of 4 KiB.
change() {
  fio --name=change --filename="$1" --rw=randwrite --bs=4k --size="${mib}M" --io_size=1M --randseed="$2" --refill_buffers \
    --fallocate=none --end_fsync=1 --output=/dev/null
}

settle() { wait_status "finalized chunks at their goal" 7200 '.chunks_open == 0 and .chunks_below_goal == 0'; }

declare -A empty
for server in cs1 cs2 cs3; do
  disk=$work/cluster/$server/disk
  dev stop $server >/dev/null
  mv "$disk" "$work/old"
  make_disk "$filesystem" "$disk"
  cp -a "$work/old/." "$disk"
  rm -r "$work/old"
  dev start $server >/dev/null
  empty[$server]=$(used "$disk")
done
stored() { echo $(($(used "$work/cluster/$1/disk") - empty[$1])); }

dfs server drain cs3 --wait >/dev/null
make_team_directory "$mnt/vm"
make_disk btrfs "$work/local"
btrfs -q subvolume create "$work/local/vm"
head -c "${mib}M" /dev/urandom | tee "$work/local/vm/image" >"$mnt/vm/image"
sync "$mnt/vm/image"
settle
image=$(stored cs1) local_image=$(used "$work/local")
for n in $(seq "$snapshots"); do
  dfs snapshot create "$mnt/vm" "s$n" >/dev/null
  change "$mnt/vm/image" "$n"
  btrfs -q subvolume snapshot -r "$work/local/vm" "$work/local/s$n"
  change "$work/local/vm/image" "$n"
done
settle
before=$(stored cs1)
report "Each snapshot on $filesystem, against its changes" $(((before - image) / snapshots)) 1024
report "The same on a local btrfs" $((($(used "$work/local") - local_image) / snapshots)) 1024

dev kill cs1 >/dev/null
wait_status "lost server" 120 '.chunks_below_goal > 0'
sent_before=$(sent cs2) began=$SECONDS
dfs server undrain cs3 >/dev/null
settle
report "After a repair of $((SECONDS - began)) s, against before" "$(stored cs3)" "$before"
report "Sent in that repair, against the space" $(($(sent cs2) - sent_before)) "$before"

umount "$work/cluster/cs1/disk"
rm "$work/cluster/cs1/disk.image"
make_disk "$filesystem" "$work/cluster/cs1/disk"
dev start cs1 >/dev/null
began=$SECONDS
dfs server drain cs3 --wait >/dev/null
settle
report "After a drain of $((SECONDS - began)) s, against before" "$(stored cs1)" "$before"
