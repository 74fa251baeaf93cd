#!/usr/bin/env bash
# Tests chunk servers with several disks, on loop devices and in the production configuration. As root.
# Usage: scripts/test-disks.sh [change | slow]
#   change   disks are added beside full ones, balanced, drained through a crash and a failover, and replaced
#   slow     one disk is delayed: it is reported and avoided; a scrub ends beside readers, and a lost server's repair gets an estimate
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/disks.sh
. "$root/scripts/disks.sh"
enter_delayed_network "$0" "$@"
set -o pipefail

# put NAME MIB [dd option...]: writes the same random bytes to the user's file and to its local copy.
put() {
  head -c "$2M" /dev/urandom >"$work/new"
  dd if="$work/new" of="$work/copy/$1" bs=1M status=none conv=notrunc "${@:3}"
  as_user dd of="$team/$1" bs=1M status=none conv=notrunc,fsync "${@:3}" <"$work/new"
}
compare() {
  local file
  for file in "$work"/copy/*; do dd if="$team/${file##*/}" iflag=direct bs=1M status=none | cmp - "$file"; done
}
disk_is() { servers_are ".[] | select(.name == \"$1\") | .disks[] | select(.path == \"$work/$1/$2\") | $3"; }

# Lets another program take all that the servers' first disks have beyond their reserves, including what a deletion has just freed.
fill_first_disks() {
  local at more
  for at in "$work"/cs*/1; do
    touch "$at/filler"
    more=$(stat -f -c '%a %b %S' "$at" | awk '{ printf "%d", ($1 - $2 * 0.04) * $3 }')
    [ "$more" -le 0 ] || fallocate -o "$(stat -c %s "$at/filler")" -l "$more" "$at/filler"
  done
  servers_are 'all(.disks[0].free_bytes == 0)'
}
has_members() { dfs --json file show "$team/$1" | jq -e ".chunks[0].members | length == $2"; }

add_beside_full_disks() {
  local n
  say "disks are added beside full ones"
  put log 1; put image 8; put only 8
  echo small | tee "$work/copy/notes" | as_user tee "$team/notes" >/dev/null
  for n in $(seq 10); do put "file$n" 6; done
  put coded 8
  dfs goal set "$team/only" 1 >/dev/null
  dfs goal set "$team/coded" 2 --cold 2+1 --cold-after 0 >/dev/null
  within 120 "the file is coded" is_coded "$team/coded"
  within 120 "the file has one replica" has_members only 1
  dfs snapshot create "$team" before >/dev/null
  cp "$work/copy/image" "$work/image.before"
  within 60 "the disks are full" fill_first_disks
  for n in 1 2 3; do make_disk "cs$n" 2 400; configure "cs$n" 1 2; signal_server "cs$n" HUP; done
  within 30 "the disks are added" servers_are 'all(.disks[1].free_bytes > 0)'
  put log 6 oflag=append; put notes 6 oflag=append; put image 1; put new 20
  compare
  cmp "$team/.snapshots/before/image" "$work/image.before"
}

balance() {
  local n
  say "they are balanced"
  rm "$work"/cs*/1/filler
  for n in $(seq 11 20); do put "file$n" 6; done
  for n in 1 2 3; do make_disk "cs$n" 3 300; configure "cs$n" 1 2 3; signal_server "cs$n" HUP; done
  within 240 "the disks are within 10 points" spread_is_within 10
  compare
}

# Fails if balancing has moved the chosen replica meanwhile.
corrupt_replica() {
  dd if=/dev/urandom of="$(find "$work/cs1/1/chunks" -type f -size +6M -size -8M | sed -n 1p)" bs=4k seek=100 count=1 conv=notrunc,nocreat status=none
}

drain() {
  local writer
  say "a disk is drained beside a writer, with a corrupt replica, a crash and a failover"
  within 30 "a replica is corrupted" corrupt_replica
  (until [ -e "$work/stop" ]; do put log 1 seek=$((RANDOM % 7)); sleep 0.1; done) &
  writer=$!
  throttle cs1 1 rbps 4000000
  forget_chunks
  dfs server drain cs1 --disk "$work/cs1/1"
  within 30 "the drain is recorded" test -e "$work/cs1/1/draining"
  kill_server cs1
  start_server cs1
  within 60 "the leader is killed" kill_leader
  within 240 "the drain ends without another order" disk_is cs1 1 '.state == "drained"'
  dfs server drain cs1 --disk "$work/cs1/1" --wait | grep 'safe to unmount'
  touch "$work/stop"
  wait $writer
  dfs events | grep -F "server drain cs1 (s1) --disk $work/cs1/1"

  say "a disk inside another is refused"
  mkdir "$work/cs1/2/inner"
  configure cs1 1 2 3 2/inner
  signal_server cs1 HUP
  within 30 "the refusal is logged" grep -F "is inside disk $(realpath "$work/cs1/2")" "$work/cs1/log"
  configure cs1 1 2 3

  say "the drained disk is replaced, and another returns to service"
  umount "$work/cs1/1"
  make_disk cs1 1 300
  signal_server cs1 HUP
  within 120 "the new disk gets replicas" disk_is cs1 1 '.state == "in-service" and .replicas > 0'
  timeout 240 "$bin/dfs" server drain cs2 --disk "$work/cs2/3" --wait
  dfs server undrain cs2 --disk "$work/cs2/3"
  within 120 "the undrained disk gets replicas" disk_is cs2 3 '.replicas > 0'
  within 120 "fsck is clean" dfs fsck
  compare

  say "the server whose disks changed has all data by itself"
  dfs goal set "$team/only" 3 >/dev/null
  within 120 "the file has three replicas" has_members only 3
  within 120 "all chunks are finalized" status_is '.chunks_open == 0 and .chunks_below_goal == 0'
  kill_server cs1; start_server cs1
  within 120 "fsck is clean" dfs fsck
  # The coded file now needs the fragment that has moved.
  kill_server cs2
  compare
  rm "$work/copy/coded"
  kill_server cs3
  compare
  cmp "$team/.snapshots/before/image" "$work/image.before"
}

change() {
  start_disk_cluster 3 300 --replicas 3 --chunk-size 8M -- master --close-after 2s --gc-delay 2s
  mkdir "$work/copy"
  ! dfs server drain cs1 --disk "$work/cs1/1" 2>"$work/refusal" || die "the only disk was drained"
  grep 'no other usable disk' "$work/refusal"
  add_beside_full_disks
  balance
  drain
}

slow() {
  local n forgetter reader
  start_disk_cluster 4 400 --replicas 2 --chunk-size 8M -- master --close-after 2s --repair-delay 15s
  mkdir "$work/copy"
  put plain 32; put coded 32
  dfs goal set "$team/coded" 2 --cold 2+2 --cold-after 0 >/dev/null
  within 120 "the file is coded" is_coded "$team/coded"

  say "a slow disk is reported"
  forget_chunks
  delay_disk cs1 1
  within 120 "the disk counts as slow" status_is '.disks_slow == 1'
  dfs status | grep 'slow disks'
  dfs server list | grep -E '^cs1 .* slow: [0-9]+ ms'

  say "reads and new chunks avoid it"
  "$root/scripts/disk-reads.py" "$team/coded" "$work/copy/coded" 300
  "$root/scripts/disk-reads.py" "$team/plain" "$work/copy/plain" 300
  for n in $(seq 12); do
    put "new$n" 1
    dfs --json file show "$team/new$n" | jq -e 'all(.chunks[].members[]; .name != "cs1")' >/dev/null || die "a new chunk is on the slow disk"
  done
  kill $delayer
  throttle cs1 1 riops 0
  within 120 "the disk counts as good again" status_is '.disks_slow == 0'

  say "a scrub ends on a disk that readers saturate"
  throttle cs2 1 riops 60
  (until [ -e "$work/stop" ]; do forget_chunks; sleep 0.5; done) &
  forgetter=$!
  (until [ -e "$work/stop" ]; do "$root/scripts/disk-reads.py" "$team/coded" "$work/copy/coded" 1000 >/dev/null; done) &
  reader=$!
  timeout 180 "$bin/dfs" scrub start cs2 --wait
  touch "$work/stop"
  wait $forgetter
  wait $reader
  throttle cs2 1 riops 0

  say "the repair of a lost server shows its progress"
  put more 128
  for n in 1 2 3; do throttle "cs$n" 1 rbps 2000000; done
  within 60 "the chunks are finalized" status_is '.chunks_open == 0'
  forget_chunks
  kill_server cs4
  within 120 "the repair has an estimate" status_is '.repair.left_ms > 0'
  dfs status | grep -E '^repair +[0-9]+ replicas left'
  for n in 1 2 3; do throttle "cs$n" 1 rbps 0; done
  compare
}

case ${1:-} in
  change | slow) "$1" ;;
  '') "$0" change && "$0" slow ;;
  *) die "usage: scripts/test-disks.sh [change | slow]" ;;
esac
