#!/usr/bin/env bash
# Tests accounting, rate limits, the audit log and squashed groups in the production configuration. As root.
# Usage: scripts/test-users.sh [load | audit]
#   load    `dfs top --by` finds a storm, and limits hold across mounts, a dead server and a failover
#   audit   the audit log explains the tree after failovers and a full disk, and a squashed client gains only its listed groups
# shellcheck source=scripts/lib.sh disable=SC2016
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/disks.sh
. "$root/scripts/disks.sh"
# shellcheck source=scripts/users.sh
. "$root/scripts/users.sh"
case ${1:-} in
  load | audit) enter_delayed_network "$0" "$@" ;;
  '') "$0" load && "$0" audit; exit ;;
  *) die "usage: scripts/test-users.sh [load | audit]" ;;
esac
set -o pipefail

refused() { ! "$@" >/dev/null 2>&1 || die "$* has succeeded"; }
# at_most LIMIT RATE: a busy machine may stay far below a limit, but none may exceed it.
at_most() {
  echo "$2 per second under a limit of $1"
  (($2 > 0 && $2 <= $1 * 11 / 10)) || die "the limit does not hold"
}
metric() { for name in master1 master2 master3; do curl -fsS --noproxy '*' "http://$(dev admin $name)/metrics"; done | grep "$1"; }

finds_the_storm() {
  local storm
  say "a storm leads dfs top"
  unit=$({ findmnt -nt cgroup -O pids -o TARGET; findmnt -nt cgroup2 -o TARGET; true; } | tail -n 1)/storm-$$.service
  mkdir "$unit"
  as $ann mkdir "$team2/storm"
  (echo $BASHPID >"$unit/cgroup.procs"; workload $ann storm "$team2/storm" 12) & storm=$!
  within 10 "the user leads" top_is user ".[0] | .uid == $ann and .activity.changes_per_s > 10"
  within 10 "the client leads" top_is client ".[0].client | endswith(\"$work/second\")"
  within 10 "the job leads" top_is job ".[0] | .uid == $ann and .job == \"storm-$$.service\""
  metric "^dfs_master_user_operations_per_second.uid=\"$ann\""
  dfs top | grep "^$ann "
  workload $bob stream "$team/stream" 2
  within 10 "the bytes are counted" top_is user "any(.uid == $bob and .activity.read_bytes_per_s > 0 and .activity.written_bytes_per_s > 0)"
  refused dfs --credential "$work/second.credential" top --by user
  wait $storm
}

limits_hold() {
  local rate file readers=()
  say "limits hold across mounts and faults, and only for their user"
  refused as $ann "$work/dfs" limit set --user $ann --ops 1
  refused dfs --credential "$work/second.credential" limit set --user $ann --ops 1
  dfs limit set --user $ann --ops 40
  dfs limit set --user $ann --bytes 2MB/s
  rate=$(on_both $ann storm 10 within 9 "the wait is shown" top_is user "any(.uid == $ann and .activity.waited_us_per_s > 0)")
  at_most 40 "$rate"
  dev kill cs1
  rate=$(on_both $ann stream 15 fail_over)
  at_most 2000000 "$rate"
  dev start cs1
  dfs --json limit list | jq -e ".limits == [{subject: {user: $ann}, name: null, rate: {ops_per_s: 40, bytes_per_s: 2000000}}]"
  dfs events --kind command | grep "limit set user $ann --ops 40"

  say "a call that waits for hours delays no other user, and ends with its limit"
  dfs limit set --user $ann --bytes 100
  head -c 8M /dev/urandom >"$work/data"
  as $ann dd if="$work/data" of="$team/slow" bs=1M status=none & rate=$!
  within 20 "the first block is written" test -s "$team2/slow"
  as $bob timeout 60 cp "$work/data" "$team/fast"
  as $bob timeout 60 cmp -n 1M "$work/data" "$team2/slow"
  timeout 60 "$bin/dfs" snapshot create "$team" limited
  for file in $(seq 100); do head -c 64k "$work/data" | as $bob tee "$team2/storm.$file" >/dev/null; done
  for file in $(seq 100); do as $ann cmp -n 64k "$work/data" "$team/storm.$file" & readers+=($!); done
  within 30 "the readers wait" top_is user "any(.uid == $ann and .activity.waited_us_per_s > 80000000)"
  as $bob cp "$work/data" "$team2/other"
  as $bob timeout 60 cmp "$work/data" "$team/other"
  kill -0 $rate || die "the limited writer has ended"
  dfs limit remove --user $ann
  for file in $rate "${readers[@]}"; do wait "$file"; done
  cmp "$work/data" "$team2/slow"

  dfs limit set --user $ann --bytes 100
  as $ann dd if="$work/data" of="$team2/restarted" bs=1M status=none & rate=$!
  within 20 "the first block is written" test -s "$team2/restarted"
  DFS_STATE_DIR=$work/second.state "$bin/dfs-fuse" --restart "$work/second"
  dfs limit remove --user $ann
  wait $rate
  cmp "$work/data" "$team/restarted"

  say "a credential's limit covers all its users"
  dfs limit set --client second --bytes 2MB/s
  workload $ann stream "$team2/ann" 10 >"$work/ann" & rate=$!
  workload $bob stream "$team2/bob" 10 >"$work/bob"
  wait $rate
  at_most 2000000 $(($(cat "$work/ann") + $(cat "$work/bob")))
}

load() {
  start_shared
  need_fusectl
  finds_the_storm
  limits_hold
}

logs() { echo "$work"/cluster/master[123]/audit; }
# logged FILTER: the leader's log has such a line.
logged() { cat "$work"/cluster/master[123]/audit/*.jsonl | jq -se "any($1)"; }
# shellcheck disable=SC2046
explains_tree() { /usr/bin/python3 -B "$work/users.py" replay "$mnt" $(logs); }
has_all() {
  mkdir "$mnt/$1"
  dfs sync "$mnt" >/dev/null
  within 30 "the last change is logged" logged ".path == \"/$1\""
  within 30 "the logs explain the tree" explains_tree 2>"$work/replay.log"
}

change_everything() {
  as $ann bash -euc 'cd "$1"; mkdir -p work/deep; cd work
    for n in $(seq 50); do echo $n >deep/$n; done; cp -a deep copy; mv deep moved; chmod 600 moved/1; chgrp $UID moved/2
    ln moved/3 hard; ln -s hard soft; mkfifo pipe; mv moved/4 moved/5; truncate -s 1 moved/10; : >moved/11
    setfacl -m u:4002:r moved/6; setfacl -k moved; git init -q repo; git -C repo -c user.name=a -c user.email=a@example.com commit -qm a --allow-empty
    touch "$(printf "x\"}\n{\"op\":\"unlink\",\"index\":1,\"step\":0}\xe2\x80\xa8")" "$(printf "\xff\xfe")"' - "$team"
  as $ann "$work/dfs" snapshot create "$team/work" before
  as $ann rm -r "$team2/work/copy" "$team2/work/hard"
  as $ann "$work/dfs" --json trash list "$team/work/copy" | jq -e "all(.entries[]; .client | endswith(\"$work/second\"))"
  as $ann "$work/dfs" trash restore "$team/work/hard"
  as $ann "$work/dfs" trash purge "$team/work/copy/7" --yes
  dfs events --kind command | grep 'trash purge (1 entries) in /team/work/copy'
  as $ann "$work/dfs" clone "$team/work/moved" "$team/work/clone"
}

squashed_groups() {
  say "a squashed client gains only its listed groups"
  install -d -g 6000 -m 770 "$mnt/listed" "$mnt/other"
  chgrp 6001 "$mnt/other"
  mount_as laptop --squash "$bob:$bob,$team_gid,6000"
  dfs credential list | grep "squash $bob:$bob,$team_gid,6000"
  fail_over
  setpriv --reuid 1000 --regid 1000 --groups 6001 bash -euc 'cd "$1"
    for dir in team listed; do (cd $dir; ls >/dev/null; mkdir d; for n in $(seq 30); do echo $n >d/$n; done; test -w .; cat d/* >/dev/null; rm d/1); done
    chgrp 6000 listed/d/2; cat team/work/moved/7 >/dev/null
    for call in "ls other" "touch other/x" "cd other" "chgrp 6001 listed/d/3" "cat team/work/moved/1"; do ! $call 2>/dev/null || exit; done' - "$work/laptop"
  [ "$(stat -c %u:%g "$mnt/listed/d/2")" = $bob:6000 ] || die "the file has the wrong owner"
}

audit() {
  local storm follower
  need_packages git
  start_shared --audit-log=audit --snapshot-records=500
  say "the audit log explains the tree, across failovers"
  change_everything
  as $bob mkdir "$team2/storm"
  as $bob bash -euc 'for n in $(seq 1500); do mkdir "$1/$n"; chmod 700 "$1/$n"; ((n % 10)) || sleep 0.02; done' - "$team2/storm" & storm=$!
  fail_over
  squashed_groups
  wait $storm
  has_all first
  logged ".op == \"unlink\" and .path == \"/team/work/copy/7\" and .uid == $ann and (.client | endswith(\"$work/second\"))
    and .credential == $(dfs --json credential list | jq '.credentials[] | select(.name == "second") | .id')"
  logged ".op == \"purge\" and .path == \"/team/work/copy/7\" and .uid == $ann and .client != null"
  logged ".op == \"restore\" and .path == \"/team/work/hard\" and .uid == $ann"
  logged '.op == "truncate" and .path == "/team/work/moved/10" and .size == 1'
  logged '.op == "truncate" and .path == "/team/work/moved/11" and .size == 0'
  logged '.op == "acl" and .path == "/team/work/moved/6"'
  logged '.op == "default-acl" and .path == "/team/work/moved"'
  logged ".op == \"snapshot-create\" and .path == \"/team/work/.snapshots/before\" and .uid == $ann"
  refused as $ann ls "$work/cluster/master1/audit"

  say "a full audit disk stops nothing, and its gap is reported"
  follower=$(dfs --json master list | jq -r 'first(.masters[] | select(.role != "leader")) | .name')
  dev stop "$follower"
  mkdir "$work/small"
  mount -t tmpfs -o size=8M none "$work/small"
  mv "$work/cluster/$follower/audit" "$work/small"
  ln -s "$work/small/audit" "$work/cluster/$follower/audit"
  dev start "$follower"
  refused dd if=/dev/zero of="$work/small/filler" bs=64k
  as $ann bash -euc 'for n in $(seq 200); do mkdir "$1/unlogged-$n"; done' - "$team/work"
  within 30 "the failure is shown" status_is "any(.master_resources[]; .name == \"$follower\" and .resources.audit.is_failing)"
  dfs status | grep 'audit log is not being written'
  metric '^dfs_master_audit_incomplete_state 1'
  rm "$work/small/filler"
  within 30 "the gap is logged" logged '.op == "gap" and (.reason | test("No space"))'
  has_all second
  dev down >/dev/null
}

"$@"
