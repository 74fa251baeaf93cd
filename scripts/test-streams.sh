#!/usr/bin/env bash
# Tests large reads and writes in the production configuration. As root.
# Usage: scripts/test-streams.sh [large | far | slow]
#   large   the threads of a large machine: streams through dead servers, corruption, a failover, a restart of the client and a full quota
#   far     a round trip of 20 ms: a stream gets many connections, loses none of its data when they break, and closes them afterwards
#   slow    a link on which one request takes longer than its timeout: it is sent once
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/disks.sh
. "$root/scripts/disks.sh"
case ${1:-} in
  large | slow) enter_delayed_network "$0" "$1" ;;
  far) ROUND_TRIP_MS=20 enter_delayed_network "$0" "$1" ;;
  '') "$0" large && "$0" far && "$0" slow; exit ;;
  *) die "usage: scripts/test-streams.sh [large | far | slow]" ;;
esac
set -o pipefail

# start MIB [dfs dev up arguments...]: the user gets the directory $team, and $work/data has that many random bytes.
start() {
  start_cluster --masters 3 --secure --tcp "${@:2}"
  export DFS_MASTER=$master DFS_CREDENTIAL=$work/cluster/admin.credential
  team=$mnt/team
  make_team_directory "$team"
  dfs trash set "$mnt" --keep 24h >/dev/null
  head -c "$1M" /dev/urandom >"$work/data"
}
put() { as_user dd of="$team/$1" bs=1M iflag=fullblock conv=fsync status=none; }
get() { dd if="$team/$1" iflag=nocache count=0 status=none && as_user cat "$team/$1"; }
compare() { get "$1" | cmp - "$work/data"; }

# halfway COMMAND...: passes its input on, and runs the command in the middle of the stream.
halfway() {
  dd bs=1M count=$(($(stat -c %s "$work/data") >> 21)) iflag=fullblock status=none
  "$@" >&2 </dev/null
  cat
}
pid_of() { dfs --json dev status --dir "$work/cluster" | jq -r --arg name "$1" '.[] | select(.name == $name).pid'; }
port_of() { dfs --json server list | jq -r --arg name "$1" '.servers[] | select(.name == $name).addr.tcp | sub(".*:"; "")'; }
client_pid() { pid_of mount; }
threads_named() { cat /proc/"$1"/task/*/comm | grep -cx "$2"; }

# Prints the number of the client's connections to the server that has the most.
most_connections() {
  ss -Htnp state established | awk -v pid="pid=$(client_pid)," 'index($5, pid) { print $4 }' | sort | uniq -c | sort -n | awk 'END { print $1 }'
}
connections_are() { test "$(most_connections)" "$@"; }

# metric NAME: prints the sum over all chunk servers.
metric() {
  local name
  for name in $(dfs --json server list | jq -r '.servers[].name'); do curl -fsS --noproxy '*' "http://$(dev admin "$name")/metrics"; done |
    awk -v name="$1" 'index($1, name) == 1 { sum += $2; found = 1 } END { printf "%d", sum; exit !found }'
}
bytes_read() { metric dfs_chunkserver_disk_read_bytes_total; }

# holder FILE: prints the primary of the chunk in the middle of the file.
holder() {
  within 30 "the chunk exists" primary_of "$1" >&2
  primary_of "$1"
}
primary_of() { dfs --json file show "$team/$1" | jq -er '.chunks[1].members[0].name'; }
replica_of() {
  find "$work/cluster/$(holder "$1")/disk/chunks" -name "*$(dfs --json file show "$team/$1" | jq -r '.chunks[1].chunk')*" | grep .
}
meets_corruption() {
  compare "$1" || die "corrupt data was read"
  grep -q 'corrupt block; reading another replica' "$work"/cluster/log/mount.log
}
kill_holder() { dev kill "$(holder "$1" | tee "$work/killed")"; }
revive() { dev start "$(cat "$work/killed")"; within 60 "all servers are up" servers_are 'all(.up)'; }

# in_parallel COMMAND: runs it for the numbers 1 to 6.
in_parallel() {
  local n pids=()
  for n in $(seq 6); do "$1" "$n" & pids+=($!); done
  for n in "${pids[@]}"; do wait "$n"; done
}
part() { dd if="$work/data" bs=1M skip=$(($1 * 8)) count=12 status=none; }
put_part() { part "$1" | put "part$1"; }
compare_part() {
  get "part$1" | cmp - <(part "$1")
  as_user dd if="$team/file" bs=128k skip=$(($1 * 64)) count=96 status=none | cmp - <(part "$1")
}

samples() {
  local before n
  dd if="$team/file" iflag=nocache count=0 status=none
  before=$(bytes_read)
  for n in $(seq 20); do
    as_user dd if="$team/file" bs=8k skip=$((n * 900)) count=16 status=none | cmp - <(dd if="$work/data" bs=8k skip=$((n * 900)) count=16 status=none)
  done
  n=$((($(bytes_read) - before) / (20 << 17)))
  [[ $n -ge 1 && $n -lt 4 ]] || die "samples of 128 KiB have fetched $n times their size"
}

# VACUUM reads its journal and the database in order, and writes between the reads.
vacuum() {
  local before
  as_user sqlite3 "$team/db" 'create table t(a); insert into t select randomblob(20000) from generate_series(1, 500)'
  dd if="$team/db" iflag=nocache count=0 status=none
  before=$(bytes_read)
  as_user timeout 200 sqlite3 "$team/db" vacuum 'pragma integrity_check' | grep -x ok
  [ $(($(bytes_read) - before)) -lt $((200 << 20)) ] || die "10 MB have taken $(($(bytes_read) - before)) bytes of reads"
}

large() {
  need_packages sqlite3
  start 150 --replicas 2 -o threads=16 -- cs --threads 16
  [ "$(threads_named "$(client_pid)" 'fuser-[0-9]*')" = 8 ] || die "the client does not have 8 readers"
  [ "$(threads_named "$(pid_of cs1)" network)" -ge 16 ] || die "the server does not have 16 workers"

  say "streams use connections of their own"
  put file <"$work/data"
  connections_are -ge 2 || die "the stream has used the main connection"
  in_parallel put_part
  in_parallel compare_part
  say "samples and reads between writes fetch little more than their size"
  samples
  vacuum

  say "the client restarts during a write and a read"
  halfway "$bin/dfs-fuse" --restart "$mnt" <"$work/data" | put restarted
  get restarted | halfway "$bin/dfs-fuse" --restart "$mnt" | cmp - "$work/data"

  say "a replica is corrupt"
  dd if=/dev/urandom of="$(replica_of restarted)" bs=1M seek=8 count=32 conv=notrunc,nocreat status=none
  within 60 "a reader meets the corruption" meets_corruption restarted

  say "a snapshot is taken, and the leader dies, during overwrites"
  halfway dfs snapshot create "$team" before <"$work/data" | as_user dd of="$team/file" bs=1M iflag=fullblock conv=notrunc,fsync status=none
  head -c 150M /dev/zero | halfway kill_leader | as_user dd of="$team/file" bs=1M iflag=fullblock conv=notrunc,fsync status=none
  get file | cmp - <(head -c 150M /dev/zero)
  compare .snapshots/before/file

  say "a stream ends at its quota, and keeps what was accepted"
  as_user mkdir "$team/small"
  dfs quota set "$team/small" --bytes 100MiB >/dev/null
  ! put small/file <"$work/data" 2>"$work/refusal" || die "the quota was exceeded"
  grep 'quota exceeded' "$work/refusal"
  [ "$(stat -c %s "$team/small/file")" -ge $((90 << 20)) ] || die "the quota has refused the stream too early"
  get small/file | cmp - <(head -c "$(stat -c %s "$team/small/file")" "$work/data")

  say "a server dies during a write, and another during a read"
  halfway kill_holder written <"$work/data" | put written
  revive
  within 120 "the replicas are complete" status_is '.chunks_below_goal == 0'
  get written | halfway kill_holder written | cmp - "$work/data"
}

break_connections() {
  within 30 "a server has eight bulk connections" connections_are -ge 9
  # Stopped processes keep their sockets, so the connections break with data in flight.
  kill -STOP "$(pid_of "$1")"
  sleep 0.5
  dev kill "$1"
  dev start "$1"
}
break_holder() { break_connections "$(holder "$1")"; }

far() {
  start 150 --replicas 2
  say "a write and a read each lose a server's connections"
  halfway break_holder file <"$work/data" | put file
  within 120 "the replicas are complete" status_is '.chunks_below_goal == 0'
  within 60 "the bulk connections are closed" connections_are -eq 1
  get file | halfway break_holder file | cmp - "$work/data"
  say "a revoked client loses its bulk connections too"
  compare file
  connections_are -ge 2 || die "the read has used no bulk connection"
  dfs credential revoke "$(dfs --json credential list | jq -r '.credentials[] | select(.role == "client").id')" >/dev/null
  within 8 "the servers have closed them" has_no_server_connections
}
has_no_server_connections() {
  local name
  for name in cs1 cs2 cs3; do
    [ "$(ss -Htnp state established "dport = $(port_of "$name")" | grep -c "pid=$(client_pid),")" = 0 ] || return 1
  done
}

slow() {
  local port end
  start 1 --servers 2 --replicas 2
  # A MiB takes 9 s, which also outlasts the server's lease. The leases and the masters' traffic are not limited.
  ip link set lo mtu 1500 gso_max_size 1500
  tc qdisc add dev lo root handle 1: htb
  tc class add dev lo parent 1: classid 1:1 htb rate 1mbit quantum 1514
  tc qdisc add dev lo parent 1:1 pfifo limit 30
  for port in "$(port_of cs1)" "$(port_of cs2)"; do
    for end in sport dport; do tc filter add dev lo parent 1: protocol ip u32 match ip $end "$port" 0xffff flowid 1:1; done
  done
  say "a slow write is sent and forwarded once"
  put file <"$work/data"
  link_has_carried 2
  say "a slow read is requested once"
  # It would also be sent to a second replica.
  dev stop cs2
  # A small file that is open only for reading would be read again, because it relies on its directory's lease for 2 s only.
  dd if="$team/file" iflag=nocache count=0 status=none
  as_user timeout 120 dd bs=1M status=none 0<>"$team/file" | cmp - "$work/data"
  link_has_carried 3
}

# link_has_carried MIB: allows for headers and retransmissions.
link_has_carried() {
  local bytes
  # A repeated request would still be on its way.
  sleep 4
  bytes=$(tc -s class show dev lo | awk '$1 == "Sent" { print $2 }')
  [[ $bytes -gt $(($1 << 20)) && $bytes -lt $((($1 << 20) + (600 << 10))) ]] || die "the link has carried $bytes bytes for $1 MiB"
}

"$1"
