#!/usr/bin/env bash
# Measures chunk servers with throttled loop devices, in the production configuration. As root. docs/bench/disks.md has the method.
# Usage: scripts/bench-disks.sh [repair DISKS | slow | busy]      DFS_BIN names the directory of the programs
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/disks.sh
. "$root/scripts/disks.sh"
enter_delayed_network "$0" "$@"
set -o pipefail

# store NAME MIB
store() {
  head -c "$2M" /dev/urandom >"$work/$1"
  as_user dd of="$team/$1" bs=1M conv=fsync status=none <"$work/$1"
}
# reads LABEL NAME COUNT
reads() {
  forget_chunks
  echo "$1: median and p99 in ms: $("$root/scripts/disk-reads.py" "$team/$2" "$work/$2" "$3")"
}
is_settled() { status_is '.chunks_open == 0 and .chunks_below_goal == 0'; }
has_replicas() { servers_are "map(.replicas) | min >= $1"; }

# add_disks SERVER COUNT MIB
add_disks() {
  local disks n
  mapfile -t disks < <(seq "$2")
  for n in "${disks[@]:1}"; do make_disk "$1" "$n" "$3"; done
  configure "$1" "${disks[@]}"
}

# The second server starts empty, and gets a replica of every chunk.
repair() {
  local n began
  start_disk_cluster 2 1200 --replicas 2 --chunk-size 8M -- master --close-after 2s
  kill_server cs2
  add_disks cs1 8 1200; signal_server cs1 HUP
  add_disks cs2 "$1" 1200
  within 60 "the second server is down" status_is '.servers_up == 1'
  dfs goal set "$team" 1 >/dev/null
  store data 512
  within 60 "the chunks are finalized" is_settled
  # Keeps the rebalancer from starting early.
  dfs server maintenance cs2 --for 1h >/dev/null
  start_server cs2
  within 60 "it is back" status_is '.servers_up == 2'
  for n in $(seq "$1"); do throttle cs2 "$n" wbps 8000000; done
  began=$(now_ms)
  dfs server maintenance cs2 --end >/dev/null
  within 10 "the goal is raised" dfs goal set "$team/data" 2
  within 600 "the repair ends" has_replicas 64
  echo "repair of 512 MiB onto $1 disks of 8 MB/s: $(($(now_ms) - began)) ms"
  cmp "$team/data" "$work/data"
}

slow() {
  start_disk_cluster 7 600 --replicas 3 --chunk-size 8M -- master --close-after 2s
  store plain 96; store coded 96
  dfs goal set "$team/coded" 3 --cold 4+2 --cold-after 0 >/dev/null
  within 120 "the file is coded" is_coded "$team/coded"
  reads "replicated, healthy" plain 3000
  reads "coded, healthy" coded 3000
  delay_disk cs1 1
  reads "coded, one disk delayed" coded 3000
  reads "replicated, one disk delayed" plain 3000
}

# The reads come from a disk that also serves a writer's syncs, and is the source of a repair.
busy() {
  start_disk_cluster 2 2400 --replicas 1 --chunk-size 8M -- master --close-after 2s
  dfs server maintenance cs2 --for 1h >/dev/null
  store data 256; store other 1024; store synced 1
  within 60 "the chunks are finalized" is_settled
  throttle cs1 1 riops 120; throttle cs1 1 rbps 40000000; throttle cs1 1 wbps 40000000
  reads idle data 1000
  (while :; do as_user dd if=/dev/zero of="$team/synced" bs=64k count=16 oflag=dsync conv=notrunc status=none; done) &
  reads syncing data 1000
  dfs server maintenance cs2 --end >/dev/null
  within 10 "the goal is raised" dfs goal set "$team/other" 2
  within 60 "the repair starts" has_replicas 1
  reads "syncing and repairing" data 1000
  dfs status | grep '^repair' || die "the repair ended before the reads"
}

case ${1:-} in
  repair) repair "${2:?the number of disks, from 1 to 9}" ;;
  slow | busy) "$1" ;;
  '') "$0" repair 1 && "$0" repair 8 && "$0" slow && "$0" busy ;;
  *) die "usage: scripts/bench-disks.sh [repair DISKS | slow | busy]" ;;
esac
