# shellcheck shell=bash
# For bench-disks.sh: a cluster in the production configuration whose chunk servers have loop devices as disks.
# Other scripts use some functions. Source it after lib.sh.
# lib.sh sets $root, $bin, $work, $mnt and $master.
# shellcheck disable=SC2154

# enter_delayed_network SCRIPT ARGUMENT...: runs the script again in a network namespace with a round trip of 1 ms, or of $ROUND_TRIP_MS.
enter_delayed_network() {
  [ "$(id -u)" = 0 ] || die "run as root: it needs network namespaces and loop devices"
  [ -z "${DFS_DELAYED:-}" ] || return 0
  need_fuse
  need_packages fuse3 acl curl e2fsprogs jq util-linux python3
  [ -n "${DFS_BIN:-}" ] || build_for_tests
  DFS_DELAYED=1 exec "$root/scripts/delay.sh" "${ROUND_TRIP_MS:-1}" "$@"
}

dfs() { "$bin/dfs" "$@"; }
as_user() { setpriv --reuid nobody --regid "$team_gid" --clear-groups "$@"; }

# within SECONDS WHAT COMMAND...
within() {
  local end=$((SECONDS + $1))
  until "${@:3}" >/dev/null; do
    [ $SECONDS -lt $end ] || { dfs server list; die "not within $1 s: $2"; }
    sleep 0.2
  done
}
servers_are() { dfs --json server list | jq -e ".servers | $1"; }
status_is() { dfs --json status | jq -e "$1"; }

# start_disk_cluster SERVERS MIB [dfs dev up arguments...]: each server has the disk $work/csN/1, and the user has the directory $team.
start_disk_cluster() {
  start_cluster --masters 3 --secure --tcp --servers "$1" "${@:3}"
  trap stop_disk_cluster EXIT
  export DFS_MASTER=$master DFS_CREDENTIAL=$work/cluster/admin.credential
  team=$mnt/team
  make_team_directory "$team"
  local n
  for n in $(seq "$1"); do
    dev stop "cs$n" >/dev/null
    make_disk "cs$n" 1 "$2"
    cp -a "$work/cluster/cs$n/disk/." "$work/cs$n/1"
    configure "cs$n" 1
    start_server "cs$n"
  done
  within 60 "all servers are up" servers_are 'all(.up)'
}

stop_disk_cluster() {
  local code=$? at
  set +e
  [ $code = 0 ] || tail -n 15 "$work"/cs*/log >&2
  dev down >/dev/null
  jobs -p | xargs -r kill -KILL
  [ ! -d "${cgroup:-}" ] || xargs -r kill -KILL <"$cgroup/cgroup.procs"
  wait 2>/dev/null
  [ ! -d "${cgroup:-}" ] || rmdir "$cgroup"
  for at in "$work"/cs*/[0-9]; do umount "$at" 2>/dev/null; done
  rm -rf --one-file-system "$work"
  exit $code
}

# make_disk SERVER NUMBER MIB
make_disk() {
  local at=$work/$1/$2
  mkdir -p "$at"
  rm -f "$at.image"
  truncate -s "$3M" "$at.image"
  mkfs.ext4 -q -m 0 -O ^has_journal -E lazy_itable_init=0 "$at.image"
  mount -o loop "$at.image" "$at"
}

# configure SERVER NUMBER...: writes the server's list of disks.
configure() { printf '%s\n' "${@:2}" | jq -Rnr --arg dir "$work/$1/" '"disk = \([$dir + inputs])"' >"$work/$1/config.toml"; }

start_server() {
  DFS_STATE_DIR=$work/$1 "$bin/dfs-chunkserver" --config "$work/$1/config.toml" --master "$master" --name "$1" --label "host=$1" \
    --listen "127.0.0.1:$((9720 + ${1#cs}))" --admin off --credential "$work/cluster/credentials/$1/chunkserver.credential" \
    >>"$work/$1/log" 2>&1 &
  echo $! >"$work/$1/pid"
}
signal_server() { kill "-$2" "$(cat "$work/$1/pid")"; }
kill_server() {
  signal_server "$1" KILL
  wait "$(cat "$work/$1/pid")" 2>/dev/null || true
}

# throttle SERVER NUMBER KEY VALUE: limits the server's use of one disk. KEY is rbps, wbps or riops, and the value 0 lifts the limit.
throttle() {
  local device
  local -A files=([rbps]=read_bps [wbps]=write_bps [riops]=read_iops)
  device=$(mountpoint -d "$work/$1/$2")
  if [ -d /sys/fs/cgroup/blkio ]; then
    mkdir -p "${cgroup:=/sys/fs/cgroup/blkio/${work##*/}}"
    echo "$device $4" >"$cgroup/blkio.throttle.${files[$3]}_device"
  else
    echo +io >/sys/fs/cgroup/cgroup.subtree_control
    mkdir -p "${cgroup:=/sys/fs/cgroup/${work##*/}}"
    echo "$device $3=${4/#0/max}" >"$cgroup/io.max"
  fi
  cat "$work/$1/pid" >"$cgroup/cgroup.procs"
}

# delay_disk SERVER NUMBER: makes each read of the disk take 300 ms or more, by keeping a throttled queue busy. Sets $delayer.
delay_disk() {
  throttle "$1" "$2" riops 3
  (echo $BASHPID >"$cgroup/cgroup.procs"
    exec dd if="$(findmnt -no SOURCE "$work/$1/$2")" of=/dev/null bs=4k iflag=direct status=none) &
  # shellcheck disable=SC2034
  delayer=$!
}

# Drops the servers' chunk files from the page cache.
forget_chunks() { find "$work"/cs*/[0-9]/chunks -ignore_readdir_race -type f -exec "$root/scripts/disk-reads.py" --forget {} +; }

is_coded() { dfs --json file show "$1" | jq -e '.chunks | all(.stripe and (.members | length == 0))'; }
