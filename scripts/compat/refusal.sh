#!/usr/bin/env bash
# Checks that a current master refuses a daemon of release 0.4.0, and logs the way to upgrade.
# Usage: scripts/compat/refusal.sh client|chunkserver|master OLD_PROGRAMS_DIR     DFS_BIN names the current programs.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
[[ $# = 2 && $1 =~ ^(client|chunkserver|master)$ ]] || die "usage: scripts/compat/refusal.sh client|chunkserver|master OLD_PROGRAMS_DIR"
need_packages fuse3 jq
need_fuse
old=$(realpath "$2") new=$bin

# Each role has a cluster of its own, so no other old program can have caused the message.
# wait_for_refusal MASTER
wait_for_refusal() {
  for _ in {1..120}; do
    if grep -F 0.4.0 "$work/cluster/log/$1.log" | grep -F 'is too old' | grep -F -m 1 upgrade; then return; fi
    sleep 0.5
  done
  die "$1 logged no refusal within 60 s"
}

clean_up() {
  local code=$? job
  set +e
  ! mountpoint -q "$work/old" || umount -l "$work/old"
  for job in $(jobs -p); do kill -KILL "$job" && wait "$job"; done 2>/dev/null
  (exit $code)
  stop_cluster
}

start_current_cluster() {
  start_cluster --tcp --servers 1 --replicas 1
  trap clean_up EXIT
  mkdir "$work/old"
  wait_status "chunk server" 60 '.servers_up == 1'
}

refuse_client() {
  start_current_cluster
  "$old/dfs-fuse" --master "$master" --credential none --foreground "$work/old" &
  wait_for_refusal master
  ! mountpoint -q "$work/old" || die "the old client has mounted"
}

refuse_chunkserver() {
  start_current_cluster
  "$old/dfs-chunkserver" --master "$master" --credential none --listen 127.0.0.1:0 --admin off --name old --disk "$work/old" &
  wait_for_refusal master
  status | jq -e '.servers_up == 1' >/dev/null || die "the old chunk server has joined"
}

refuse_master() {
  local name
  bin=$old
  start_cluster --tcp --masters 3 --servers 1 --replicas 1
  for name in mount cs1 master1; do dev stop $name; done
  bin=$new dev start master1
  wait_for_refusal master1
}

"refuse_$1"
