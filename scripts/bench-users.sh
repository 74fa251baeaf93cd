#!/usr/bin/env bash
# Measures fairness, rate limits and the cost of the audit log in the production configuration. The method is in docs/bench/users.md.
# Needs root and two cores.
#
# Usage: scripts/bench-users.sh [fairness | limits | throughput [MASTER OPTION...] | disk]
#   DFS_BIN     the directory of the programs to measure; without it the packages' optimised build is made
#   STORM       the program tests/examples/storm.rs; without it, it is built
# shellcheck source=scripts/lib.sh disable=SC2016
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/disks.sh
. "$root/scripts/disks.sh"
# shellcheck source=scripts/users.sh
. "$root/scripts/users.sh"
case ${1:-} in
  -h | --help) sed -n '2,/^#   STORM/s/^# \{0,1\}//p' "$0"; exit ;;
  '' | fairness | limits | throughput | disk) ;;
  *) die "unknown part $1; see --help" ;;
esac
build_optimised
[ -n "${STORM:-}" ] || (cd "$root" && cargo build --release --quiet --locked -p dfs-tests --example storm)
export DFS_BIN=$bin STORM=${STORM:-$root/target/release/examples/storm}
[ $# -gt 0 ] || { "$0" fairness && "$0" limits && "$0" throughput && "$0" throughput --audit-log=audit && "$0" disk; exit; }
enter_delayed_network "$0" "$@"
set -o pipefail

# Gives the leader the first core, and everything else of this network the second.
pin_leader() {
  local pid
  leader=$(pgrep -f "dfs-master.* --data[= ]$work/cluster/$(dfs --json master list | jq -r '.masters[] | select(.role == "leader") | .name')( |\$)")
  for pid in $(pgrep --ns $$ --nslist net); do taskset -apc $((pid != leader)) "$pid" >/dev/null 2>&1 || true; done
}
leader_ticks() { awk '{ print $14 + $15 }' "/proc/$leader/stat"; }
# generate UID KIND SECONDS
generate() { "$STORM" "$master" "$work/second.credential" "$(stat -c %i "$team")" "$@"; }
# busy UID KIND SECONDS: also prints the share of its core that the leader has used.
busy() {
  local before began rate
  before=$(leader_ticks) began=$(now_ms)
  rate=$(generate "$@")
  echo "$rate/s, leader $((($(leader_ticks) - before) * 1000 / ($(now_ms) - began))) % busy"
}

fairness() {
  local kind storm term began
  start_shared
  as $bob mkdir "$team/probe"
  as $ann mkdir "$team/storm"
  pin_leader
  term=$(dfs --json status | jq .term)
  echo "p50 and p99 in ms of another user's stat, and of its mkdir"
  echo "idle: $(generate $bob probe 8)"
  for kind in lookups listings changes batches; do
    (renice -n 5 $BASHPID >/dev/null; busy $ann $kind 12) >"$work/storm" & storm=$!
    sleep 2
    echo "$kind: $(generate $bob probe 8) beside $(while kill -0 $storm 2>/dev/null; do sleep 0.2; done; cat "$work/storm")"
  done
  echo "elections: $(dfs --json status | jq ".term != $term")"
  echo "p50 and p99 in ms of a synced mkdir on a mount: idle $(workload $bob probe "$team/probe" 8)"
  as $ann bash -c 'cd "$1"; mkdir 0 1 2 3; for n in 0 1 2 3; do nice timeout 12 perl -e "mkdir qq($n/\$_) for 1..1e9" & done; wait' - "$team/storm" &
  storm=$! began=$(now_ms)
  top_is user ".[0].uid" >/dev/null 2>&1 && within 10 "the storm leads" top_is user ".[0] | .uid == $ann and .activity.changes_per_s > 100" &&
    echo "the storm is in dfs top after $(($(now_ms) - began)) ms"
  echo "beside a storm on the same mount: $(workload $bob probe "$team/probe" 8)"
  wait $storm
}

limits() {
  local limit
  start_shared
  for limit in 50 500; do
    dfs limit set --user $ann --ops $limit >/dev/null
    echo "--ops $limit: $(on_both $ann storm 15) calls/s, with $(dfs --json top --by user | jq '.rows[0].activity.ops_per_s') in dfs top"
  done
  dfs limit set --user $ann --ops none >/dev/null
  for limit in 2000000 30000000; do
    dfs limit set --user $ann --bytes $limit >/dev/null
    echo "--bytes $limit: $(on_both $ann stream 15), across a failover $(on_both $ann stream 30 fail_over)"
  done
}

throughput() {
  local kind
  start_shared "$@"
  pin_leader
  for kind in lookups changes batches; do echo "$kind${1:+ with $*}: $(busy $ann $kind 10)"; done
}

disk() {
  local scan
  start_disk_cluster 1 3000 --replicas 1
  install -m 755 "$root/tests/applications/users.py" "$work"
  as $ann dd if=/dev/urandom of="$team/ann" bs=1M count=1536 conv=fsync status=none
  as $bob dd if=/dev/urandom of="$team/bob" bs=1M count=512 conv=fsync status=none
  throttle cs1 1 riops 1000
  echo 3 >/proc/sys/vm/drop_caches
  echo "p50 and p99 in ms of a 4 KiB read from a disk with 1,000 reads/s: idle $(workload $bob probe "$team/bob" 8)"
  echo 3 >/proc/sys/vm/drop_caches
  need_packages fio
  as $ann fio --name scan --filename "$team/ann" --rw randread --bs 4k --direct 1 --numjobs 800 --thread --runtime 20 --readonly >/dev/null & scan=$!
  sleep 3
  # The mount and the server learn from these reads that they are shared.
  workload $bob probe "$team/bob" 3 >/dev/null
  echo "beside 800 readers of another user on the same mount: $(workload $bob probe "$team/bob" 8)"
  wait $scan
}

"$@"
