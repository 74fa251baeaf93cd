#!/usr/bin/env bash
# Upgrades a running cluster of the previous release in the manual's order, without unmounting. Meanwhile one program overwrites
# blocks without changing a checksum, and another changes names and holds a lock. Then compares every replica's bytes.
# Usage: scripts/compat/upgrade.sh rolling|restart OLD_PROGRAMS_DIR     DFS_BIN names the new programs.
#   rolling: no call may fail, and no replica may be stale.
#   restart: the same, but a server also restarts with its old program: once among old servers, and once among upgraded ones.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
[[ $# = 2 && $1 =~ ^(rolling|restart)$ ]] || die "usage: scripts/compat/upgrade.sh rolling|restart OLD_PROGRAMS_DIR"
# shellcheck source=scripts/compat/replicas.sh
. "$(dirname "$0")/replicas.sh"
need_packages curl
scenario=$1 old=$(realpath "$2") new=$(realpath "$bin")
declare -A workloads=()

clean_up() {
  local code=$?
  trap - ERR
  set +e
  touch "$expected.stop" "$work"/{old,new}/stop
  # This also ends any write that hangs.
  dev kill mount 2>/dev/null
  ! mountpoint -q "$work/second" || umount -fl "$work/second"
  wait
  (exit $code)
  stop_cluster
}

start_old_cluster() {
  bin=$old
  start_test_cluster --gateway
  mkdir "$work"/{old,new,second,client}
  trap clean_up EXIT
  # A client restarts from the path by which it was started, so the mount runs from a copy that the upgrade can replace.
  install -t "$work/client" "$old"/{dfs,dfs-fuse}
  dev stop mount
  bin=$work/client dev start mount
}

# features PROGRAMS_DIR create|verify NAME: runs features.sh with these commands.
features() (
  eval "$(dev env)"
  PATH=$1:$PATH "$root/scripts/compat/features.sh" "$2" "$mnt" "$3" "$work/secrets"
)

# start_workload NAME MOUNT
start_workload() {
  echo 0 >"$work/$1/rounds"
  "$root/scripts/systemd/workload.sh" "$2/$1" "$work/$1" &
  workloads[$1]=$!
}
# workload_passed NAME ROUND
workload_passed() {
  kill -0 "${workloads[$1]}" 2>/dev/null || die "the workload $1 failed"
  [ "$(<"$work/$1/rounds")" -ge "$2" ]
}
wait_for_progress() {
  local name
  wait_for_writes
  for name in "${!workloads[@]}"; do
    within 180 workload_passed "$name" $(($(<"$work/$name/rounds") + 3)) || die "the workload $name hangs"
  done
}
# stop_workload NAME OTHER_MOUNT: another client must see the workload's lock, and then its files.
stop_workload() {
  local code=0
  flock --nonblock --conflict-exit-code 75 "$2/$1/journal" true || code=$?
  [ $code = 75 ] || die "the workload $1 lost its lock: flock exited with $code"
  touch "$work/$1/stop"
  wait "${workloads[$1]}" || die "the workload $1 failed"
  unset "workloads[$1]"
  diff -r "$work/$1/expected" "$2/$1"
}

has_three_voters() {
  dfs --json master list | jq -e '.serving and ([.masters[] | select(.role != "learner" and .up and (.catching_up | not))] | length == 3)'
}

upgrade_masters() {
  local name
  bin=$new
  for name in master{1,2,3}; do
    step "upgrade of $name"
    dev stop "$name"
    dev start "$name"
    within 120 has_three_voters || die "the group lacks a voter after the upgrade of $name"
    wait_status "three servers" 120 '.servers_up == 3'
    wait_for_progress
  done
}

upgrade_servers() {
  [ "$scenario" != restart ] || outage restart-among-old cs2 "$old"
  outage upgrade-cs1 cs1 "$new"
  outage upgrade-cs2 cs2 "$new"
  [ "$scenario" != restart ] || outage restart-among-new cs3 "$old"
  outage upgrade-cs3 cs3 "$new"
  wait_for_progress
}

# The version that a client reports does not tell two builds of one version apart.
mount_runs() { cmp "/proc/$(<"$work/cluster/run/mount.pid")/exe" "$1/dfs-fuse"; }

upgrade_client() {
  step "upgrade of the client"
  mount_runs "$old"
  install -t "$work/client" "$new/dfs-fuse"
  "$work/client/dfs-fuse" --restart "$mnt"
  mount_runs "$new"
  wait_for_progress
}

start_old_cluster
features "$old" create before
create_files busy 4M
create_outage_files upgrade-cs{1,2,3}
[ "$scenario" != restart ] || create_outage_files restart-among-{old,new}
wait_until_idle
: >"$work/rounds"
overwrite loop busy >>"$work/rounds" &
writer=$!
start_workload old "$mnt"
wait_for_progress

upgrade_masters
step "a new client, beside the old one and with old servers"
DFS_STATE_DIR=$work/cluster/credentials/mount "$new/dfs-fuse" --master "$master" -o tcp "$work/second"
start_workload new "$work/second"
wait_for_progress
upgrade_servers

step "the old mount, commands and gateway use the upgraded cluster"
stop_workload new "$mnt"
features "$old" verify before
features "$old" create between
"$old/dfs" goal set "$mnt/between" 3

upgrade_client
step "upgrade of the gateway"
dev stop gateway
dev start gateway
for name in before between; do features "$new" verify $name; done
stop_workload old "$work/second"
touch "$expected.stop"
wait "$writer" || die "the writer failed"
umount "$work/second"

read_replicas
repaired=$(differences)
[ -z "$repaired" ] || die "the upgrade left stale replicas, which were repaired before the test read them:"$'\n'"$repaired"
assert_no_stale_replica
