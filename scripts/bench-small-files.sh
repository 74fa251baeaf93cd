#!/usr/bin/env bash
# Measures what many files of 1 KiB cost one chunk server: time, disk space, inodes, memory, and the time of a cold start.
# Needs root and /dev/fuse, and drops the machine's page cache.
#
# Usage: scripts/bench-small-files.sh [COUNT...]
#   COUNT    Files of one run, at least 8 (default: 100000 1000000)
# Each run has a new cluster with one server. Disk and memory figures are net of the empty server's, and exclude the mirror
# of the master's log. A cold start lasts from the start of the process until a new mount has read the oldest file.
# DFS_BIN names the directory of the programs to measure; without it the packages' optimised build is made.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/bench/scratch.sh
. "$root/scripts/bench/scratch.sh"
set -o pipefail
export LC_ALL=C
threads=8 bytes=1024 batch_files=100000
# Written just before the kill, so that the start has to recover something.
unsynced_files=1000
# The server syncs and evicts its idle replicas within this time.
settle_s=10
# It starts to compact their packs after 90 s without a change.
compaction_s=120
counts=()

for argument; do
  case $argument in
    -h | --help) sed -n '2,/^# DFS_BIN/s/^# \{0,1\}//p' "$0"; exit ;;
  esac
  if ! [[ $argument =~ ^[1-9][0-9]{0,9}$ ]] || [ "$argument" -lt $threads ]; then
    die "$argument is not a file count of at least $threads; see --help"
  fi
  counts+=("$argument")
done
[ ${#counts[@]} -gt 0 ] || counts=(100000 1000000)

[ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems and drops the page cache"
need_packages jq gcc libc6-dev fuse3
need_fuse
build_optimised
make_scratch small-files

# Prints the server's resident memory in bytes, without its program text.
memory() { awk '$1 == "RssAnon:" { printf "%.0f\n", $2 * 1024 }' "/proc/$(cat "$work/cluster/run/cs1.pid")/status"; }

# Prints the server's peak resident memory in bytes, with its program text.
peak_memory() { awk '$1 == "VmHWM:" { printf "%.0f\n", $2 * 1024 }' "/proc/$(cat "$work/cluster/run/cs1.pid")/status"; }

# usage OPTION: prints the server's disk usage in the unit of du's OPTION.
usage() { du -s "$1" --exclude='master-copy*' "$work/cluster/cs1" | cut -f1; }

# cold_start stop|kill: ends the server that way and starts it again. Sets $first_read_ms and $ready_ms.
cold_start() {
  local began reader
  dev "$1" cs1 >/dev/null
  # The client's own caches must not serve the read.
  dev stop mount >/dev/null
  dev start mount >/dev/null
  sync
  echo 3 >/proc/sys/vm/drop_caches
  began=$(now_ms)
  (timeout 600 cmp "$work/mnt/from0/t0/f000000" "$out/expected" && now_ms >"$out/read") &
  reader=$!
  dev start cs1 >/dev/null
  ready_ms=$(($(now_ms) - began))
  wait $reader || die "the first read after a start failed or returned other data"
  first_read_ms=$(($(cat "$out/read") - began))
}

# create_files COUNT: prints the time per file of each batch, and sets $create_us to the mean.
create_files() {
  local made batch rate began
  began=$(now_ms)
  for ((made = 0; made < $1; made += batch)); do
    batch=$(($1 - made < batch_files ? $1 - made : batch_files))
    rate=$("$out/mdbench" "$work/mnt/from$made" $((batch / threads)) $threads $bytes create | sed -n 's/^create //p')
    echo "up to $((made + batch)) files: $((1000000 / rate)) µs per create"
  done
  create_us=$((($(now_ms) - began) * 1000 / $1))
}

# measure COUNT
measure() {
  local files=$(($1 / threads * threads)) empty_memory empty_peak empty_bytes empty_inodes written disk inodes restarted peak clean_ms
  work=$out/$1
  dev up --servers 1 --replicas 1 --mount "$work/mnt" >/dev/null
  master=$(dev addr)
  empty_memory=$(memory) empty_peak=$(peak_memory) empty_bytes=$(usage -B1) empty_inodes=$(usage --inodes)
  create_files $files
  cp "$work/mnt/from0/t0/f000000" "$out/expected"
  # Ends the client's write grants, which keep chunks open.
  dev stop mount >/dev/null
  dev start mount >/dev/null
  wait_status "finalization of all chunks" $((120 + files / 500)) ".chunks == $files and .chunks_open == 0"
  sleep $compaction_s
  written=$(memory) disk=$(usage -B1) inodes=$(usage --inodes)
  cold_start stop
  clean_ms=$first_read_ms
  sleep $settle_s
  restarted=$(memory) peak=$(peak_memory)
  local listed_ms=$ready_ms
  "$out/mdbench" "$work/mnt/unsynced" $((unsynced_files / threads)) $threads $bytes create >/dev/null
  cold_start kill
  awk -v files=$files -v create="$create_us" -v disk=$((disk - empty_bytes)) -v inodes=$((inodes - empty_inodes)) \
    -v written=$((written - empty_memory)) -v restarted=$((restarted - empty_memory)) -v peak=$((peak - empty_peak)) \
    -v clean=$clean_ms -v killed=$first_read_ms -v listed=$listed_ms 'BEGIN {
      printf "| %d | %.0f | %.0f | %.5f | %.0f | %.0f | %.0f | %.2f | %.2f | %.2f |\n", files, create, disk / files, inodes / files,
        written / files, restarted / files, peak / files, clean / 1000, killed / 1000, listed / 1000 }' >>"$out/rows"
  dev down >/dev/null
  rm -rf --one-file-system "$work"
  work=''
}

for count in "${counts[@]}"; do
  say "$count files"
  measure "$count"
done

echo "| Files | Create, µs per file ($threads threads) | Disk, B per replica | Inodes per replica" \
  "| Memory after writing, B per replica | Memory after a restart, B per replica | Peak during that restart, B per replica" \
  "| First read after a clean stop, s | First read after kill -9, s | Inventory complete after a clean stop, s |"
echo "|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|"
cat "$out/rows"
