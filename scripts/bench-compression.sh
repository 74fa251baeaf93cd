#!/usr/bin/env bash
# Compares the space that CSV files take on btrfs through dfs and written locally. As root. docs/bench/disks.md has the method.
# Usage: scripts/bench-compression.sh [MOUNT_OPTION]      default: compress=zstd:1; DFS_BIN names the directory of the programs
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
need_packages btrfs-progs fuse3 jq
need_fuse
[ -n "${DFS_BIN:-}" ] || build_for_tests
start_cluster --secure --masters 3 --servers 1 --replicas 1 -- master --close-after 2
export DFS_MASTER=$master DFS_CREDENTIAL=$work/cluster/admin.credential
disk=$work/btrfs
truncate -s 2G "$disk.img"
mkfs.btrfs -q "$disk.img" >/dev/null
mkdir "$disk"
mount -o "loop,${1:-compress=zstd:1}" "$disk.img" "$disk"
trap 'umount -l "$disk"; stop_cluster' EXIT
dev stop cs1 >/dev/null
mv "$work/cluster/cs1/disk" "$disk"
ln -s "$disk/disk" "$work/cluster/cs1/disk"
dev start cs1 >/dev/null
awk 'BEGIN { for (n = 0; n < 4000000; n++) printf "%d,2026-01-%02d,user%d,%.2f,ok\n", n, n % 28, n * 7 % 1000, rand() * 100 }' >"$work/csv"

# used: prints the bytes of data and of one copy of the metadata, once all chunks are finalized.
used() {
  sync -f "$mnt"
  sleep 3
  until "$bin/dfs" --json status | jq -e '.chunks_open == 0' >/dev/null; do sleep 1; done
  sync -f "$disk"
  btrfs filesystem df -b "$disk" | awk -F 'used=' '/^(Data|Metadata)/ { sum += $2 } END { print sum }'
}

# The first files make the server preallocate its reserves.
echo first >"$mnt/first"
before=$(used)
echo "bytes per file, MiB in all, KiB written locally, KiB through dfs, ratio"
for case in "134217728 128" "1000000 32" "100000 32" "16000 32" "1000 4"; do
  read -r size mib <<<"$case"
  taken=()
  for dir in "$disk/$size" "$mnt/$size"; do
    mkdir "$dir"
    head -c "${mib}M" "$work/csv" | split -b "$size" -a 4 - "$dir/"
    after=$(used)
    taken+=($(((after - before) >> 10)))
    before=$after
  done
  diff -r "$disk/$size" "$mnt/$size"
  echo "$size $mib ${taken[*]}" | awk '{ printf "%s, %s, %s, %s, %.2f\n", $1, $2, $3, $4, $4 / $3 }'
done
