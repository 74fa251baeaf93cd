#!/usr/bin/env bash
# Measures 4+2 erasure coding against three replicas, in the production configuration on seven servers.
# Needs root and /dev/fuse. The method is in docs/bench/erasure-coding.md.
# Usage: scripts/bench-coding.sh    MIB (1024) sets the size of each file, and ROUNDS (9) the repetitions of each read.
# DFS_BIN names the directory of the programs to measure; without it a release build is made.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
export LC_ALL=C
mib=${MIB:-1024} rounds=${ROUNDS:-9}
need_fuse
need_packages fuse3 jq
build_release
start_cluster --servers 7 --replicas 3 --masters 3 --secure --tcp -- master --close-after 2s --gc-delay 1s --repair-delay 1h
dfs() { "$bin/dfs" --master "$master" "$@"; }
dfs policy set --max-replicas 1 >/dev/null

ratio() { jq -n "$1 / $2 * 100 | round / 100"; }
median() { sort -n | jq -s '.[length / 2 | floor]'; }
# read_rate FILE: prints MiB/s, for a client without cached data.
read_rate() {
  local began
  dd if="$mnt/$1" iflag=nocache count=0 status=none
  began=$(now_ms)
  dd if="$mnt/$1" of=/dev/null bs=1M status=none
  echo $((mib * 1000 / ($(now_ms) - began)))
}
# compare_reads LABEL: reads both files in turn, and prints their median rates.
compare_reads() {
  for _ in $(seq "$rounds"); do echo "$(read_rate replicated) $(read_rate coded)"; done >"$work/rates"
  replicated=$(cut -d' ' -f1 "$work/rates" | median) coded=$(cut -d' ' -f2 "$work/rates" | median)
  echo "$1: replicated $replicated MiB/s, coded $coded MiB/s, $(ratio "$coded" "${healthy:-$replicated}") of a healthy replicated read"
}
chunks_are() { dfs --json file show "$mnt/$1" | jq -e "all(.chunks[]; $2)" >/dev/null; }
# await FILE CONDITION: waits until every chunk meets a jq condition.
await() {
  local end=$((SECONDS + 900))
  until chunks_are "$@"; do
    [ $SECONDS -lt $end ] || die "the chunks of $1 do not reach $2"
    sleep 0.2
  done
}
whole='.stripe.redundancy == 2'
# repair_rate FILE PIECES_MIB CONDITION: removes cs7, prints the MiB/s at which its pieces of the file are restored, and adds a new cs7.
repair_rate() {
  local pieces began
  pieces=$(dfs --json file show "$mnt/$1" | jq '[.. | objects | select(.name? == "cs7")] | length')
  dev kill cs7 >/dev/null
  wait_status "the end of cs7's lease" 60 '.servers_up == 6' >/dev/null
  sleep 7
  sync
  began=$(now_ms)
  dfs server remove --force cs7 >/dev/null
  await "$1" "([.. | objects | select(.name? == \"cs7\")] == []) and ($3)"
  echo $((pieces * $2 * 1000 / ($(now_ms) - began)))
  rm -r "$work/cluster/cs7" "$work/cluster/credentials/cs7"
  dev start cs7 >/dev/null
}
create() {
  head -c "${mib}M" /dev/urandom >"$mnt/$1"
  sync "$mnt/$1"
  wait_status "finalization" 120 '.chunks_open == 0' >/dev/null
  sleep 10
}
disk_mib() { du -smc "$work"/cluster/cs*/disk/chunks | awk 'END { print $1 }'; }

say "conversion and repair, by bytes stored"
create coded
replica_repair=$(repair_rate coded 64 '.members | length == 3')
sync
began=$(now_ms)
dfs goal set "$mnt/coded" --cold 4+2 --cold-after 0 >/dev/null
await coded "$whole"
conversion=$((mib * 1500 / ($(now_ms) - began)))
for _ in $(seq 120); do [ "$(disk_mib)" -gt $((mib * 8 / 5)) ] && sleep 1; done
echo "disk use: $(jq -n "$(disk_mib) / $mib * 1000 | round / 1000") times the file's size"
fragment_repair=$(repair_rate coded 16 "$whole")
echo "replica repair: $replica_repair MiB/s"
echo "conversion: $conversion MiB/s, $(ratio "$conversion" "$replica_repair") of that"
echo "fragment repair: $fragment_repair MiB/s, $(ratio "$fragment_repair" "$replica_repair") of that"

say "streaming reads"
create replicated
compare_reads "healthy"
healthy=$replicated

say "reads of the replicated file during a conversion"
create converted
mean_rate() { jq -s 'length / (map(1 / .) | add) | round'; }
idle=$(for _ in $(seq "$rounds"); do read_rate replicated; done | mean_rate)
dfs goal set "$mnt/converted" --cold 4+2 --cold-after 0 >/dev/null
began=$(now_ms)
during=$(until chunks_are converted "$whole"; do read_rate replicated; done | mean_rate)
echo "foreground: $during MiB/s, $(ratio "$during" "$idle") of $idle MiB/s before; conversion $((mib * 1500 / ($(now_ms) - began))) MiB/s"

say "streaming reads with two servers down"
dev kill cs1 >/dev/null
dev kill cs2 >/dev/null
wait_status "the end of their leases" 60 '.servers_up == 5' >/dev/null
compare_reads "degraded"
