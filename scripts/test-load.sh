#!/usr/bin/env bash
# Tests load-adaptive replication with default settings, on four servers and four clients in network namespaces.
# Run it on an otherwise idle machine, so that each case has the bottleneck that it sets up.
#   scripts/test-load.sh [link|killed|crowd|disk|processor]...
# The variables that are only read or only set here belong to lib.sh and hosts.sh.
# shellcheck disable=SC1091,SC2154,SC2034
. "$(dirname "$0")/lib.sh"
[ "$(id -u)" = 0 ] || die "run as root: the test creates network namespaces and mounts"
need_packages fio iproute2 jq fuse3 e2fsprogs
need_fuse
[ -n "${DFS_BIN:-}" ] || build_for_tests
servers=4 clients=4 rate=40 goal=2 master_options=
. "$root/scripts/hosts.sh"
hot=$work/mnt/master/hot
readers=(c1 c2 c3 c4)

# begin MBIT MIB: starts a cluster with one file.
begin() {
  local host
  rate=$1
  for host in s1 s2 s3 s4 "${readers[@]}"; do limit_link "$host"; done
  make_disks
  up_dfs 2>/dev/null
  for host in master "${readers[@]}"; do
    mkdir -p "$work/mnt/$host"
    mount_dfs "$host"
  done
  head -c "$2M" /dev/urandom | tee "$work/expected" >"$hot"
  sync "$hot"
}

# load SIZE DEPTH: random reads on every client until the cluster stops.
load() {
  local host
  loads=()
  for host in "${readers[@]}"; do
    start "$host" fio fio --name=load --thread --filename="$work/mnt/$host/hot" --readonly --rw=randread --bs="$1" \
      --iodepth="$2" --direct=1 --ioengine=libaio --randrepeat=0 --time_based --runtime=300 --output=/dev/null 9>&-
    loads+=($!)
  done
}

# expect WHAT FILTER ARGUMENT...: waits until jq's FILTER is true for the output of dfs.
expect() {
  local end=$((SECONDS + 60))
  until ctl --json "${@:3}" | jq -e "$2" >/dev/null; do
    [ $SECONDS -lt $end ] || { ctl chunk explain "$hot"; ctl server list; die "expected $1"; }
    sleep 0.3
  done
}

holder_pids() { local host; for host in $(holders_dfs "$hot"); do ip netns pids "$net-$host"; done; }

case_link() {
  local began waited
  begin 40 4
  exec 9>>"$hot"
  load 4k 16
  expect "two saturated links of about 5 MB/s" \
    '[.servers[] | select(.utilisation_permille > 900 and (.capacity_bytes_per_s / 1e6 | . > 4 and . < 6))] | length >= 2' server list
  expect "a raise despite the idle writer" '.replicas | length == 4' chunk explain "$hot"
  began=$(now_ms)
  echo appended >&9
  waited=$(($(now_ms) - began))
  echo "the writer waited $waited ms"
  [ $waited -lt 1000 ] || die "the writer waited too long"
  exec 9>&-
  expect "the write to remove the surplus" '.replicas | length == 2' chunk explain "$hot"
  [ "$(tail -c 9 "$work/mnt/c1/hot")" = appended ] || die "the write was lost"
}

case_killed() {
  local primary
  begin 100 32
  # A server that was briefly busy during the set-up gets no replica until its peak utilisation has decayed, which takes 9 s.
  sleep 10
  primary=$(holders_dfs "$hot" | sed -n 1p)
  load 1M 4
  expect "two parallel backfills" '.chunks[0].learners | length == 2' file info "$hot"
  ip netns pids "$net-$primary" | xargs kill -KILL
  expect "the raise to finish without $primary" ".replicas | length == 3 and all(. != \"$primary\")" chunk explain "$hot"
  kill "${loads[@]}"
  cmp "$hot" "$work/expected"
}

case_crowd() {
  local host fd fds=() pid pids=()
  begin 400 100
  expect "consecutive chunks on different servers" '[.chunks[].members[].name] | unique | length == 4' file info "$hot"
  for host in "${readers[@]}"; do
    exec {fd}<"$work/mnt/$host/hot"
    head -c 32M <&"$fd" >/dev/null &
    fds+=("$fd") pids+=($!)
  done
  for pid in "${pids[@]}"; do wait "$pid"; done
  expect "a prefetch from the second chunk" '.chunks[1].read_milli > 30000' heat file "$hot"
  echo changed | dd of="$hot" bs=1M seek=66 conv=notrunc status=none
  echo changed | dd of="$work/expected" bs=1M seek=66 conv=notrunc status=none
  for fd in "${fds[@]}"; do
    dd bs=1M status=none <&"$fd" | cmp --ignore-initial=0:32M - "$work/expected" || die "prefetched data was stale"
    exec {fd}<&-
  done
}

case_disk() {
  local device pid
  begin 1000 8
  device=$(mountpoint -d "$work/disks")
  if [ -d /sys/fs/cgroup/blkio ]; then
    mkdir "${cgroup:=/sys/fs/cgroup/blkio/$net}"
    echo "$device 200" >"$cgroup/blkio.throttle.read_iops_device"
  else
    echo +io >/sys/fs/cgroup/cgroup.subtree_control
    mkdir "${cgroup:=/sys/fs/cgroup/$net}"
    echo "$device riops=200" >"$cgroup/io.max"
  fi
  for pid in $(holder_pids); do echo "$pid" >"$cgroup/cgroup.procs"; done
  # Keep the chunk out of the servers' page cache.
  start master evict bash -c "while sleep 0.05; do
    find '$work'/disks/s? -type f -size +7M -exec dd if={} iflag=nocache count=0 status=none ';'; done"
  load 4k 1
  expect "a raise for slow disks" '.replicas | length > 2' chunk explain "$hot"
}

case_processor() {
  local pid task
  begin 10000 8
  # The holders compete with a busy loop for one core.
  start master spin taskset -c 0 sh -c 'while :; do :; done'
  for pid in $(holder_pids); do
    taskset -a -p -c 0 "$pid" >/dev/null
    for task in "/proc/$pid/task"/*; do renice -n 15 "${task##*/}" >/dev/null; done
  done
  load 4k 16
  expect "a raise for starved processors" '.replicas | length > 2' chunk explain "$hot"
}

make_network
[ $# -gt 0 ] || set -- link killed crowd disk processor
for name in "$@"; do
  say "load: $name"
  "case_$name"
  ctl chunk explain "$hot"
  stop_system
done
