#!/usr/bin/env bash
# Starts one system in a new network namespace, runs fsbench.sh or a command on it, and stops it. bench.sh installs what it needs.
# Usage: measure.sh SYSTEM DELAY_MS RESULT [COMMAND...]
# Writes the figures to RESULT and the measured round-trip time to RESULT.rtt. The system's data stays in RESULT.d.
# With PRODUCTION=1, the trash is on, and a snapshot and a team directory exist. THREADS sets the workers of dfs.
# MOUNTS (1) is the number of clients. The round-trip time may exceed DELAY_MS by SLACK_MS (0.5).
# COMMAND gets these variables:
#   MNT, RESULT               the mount point, and the file for its figures
#   TEAM, TEAM_GID            the team directory and its group. For dfs-plain, the directory has no quota, ACL or setgid bit.
#   MOUNT_POINTS              the mount points of all clients, one on each line
#   REMOUNT                   a shell command that replaces the client with a new one
#   METRICS_URLS              the metrics page of each dfs master
#   DFS_MASTER, DFS_CLUSTER   the masters' addresses, and the directory for `dfs dev --dir`. `dfs` is in PATH.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
# shellcheck source=scripts/bench/seaweedfs.sh
. "$root/scripts/bench/seaweedfs.sh"
# shellcheck source=scripts/bench/cephfs.sh
. "$root/scripts/bench/cephfs.sh"
set -o pipefail
[ $# -ge 3 ] || die "usage: measure.sh SYSTEM DELAY_MS RESULT [COMMAND...]"
system=$1 delay_ms=$2 result=$3
network=("$root/scripts/delay.sh" "$delay_ms")
[ "$delay_ms" != 0 ] || network=(unshare --net)
[ "${BENCH_NAMESPACE_OF:-}" = $$ ] || BENCH_NAMESPACE_OF=$$ exec "${network[@]}" "$0" "$@"
bench=$root/scripts/bench data=$result.d
# MooseFS refuses 127.0.0.1; moosefs.sh uses this address.
moosefs_address=10.77.0.1

# Records the median round-trip time, and fails unless it is near the requested one.
check_round_trip() {
  local rtt
  rtt=$(ping -n -c 51 -i 0.005 127.0.0.1 | sed -n 's/.*time=\([0-9.]*\).*/\1/p' | sort -n | sed -n 26p)
  echo "round-trip time: $rtt ms"
  echo "$rtt" >"$result.rtt"
  awk -v rtt="$rtt" -v wanted="$delay_ms" -v slack="${SLACK_MS:-0.5}" 'BEGIN { exit !(rtt >= wanted && rtt < wanted * 1.02 + slack) }' ||
    die "the round-trip time is $rtt ms instead of $delay_ms ms: is the machine idle?"
}

# A connection to a named Unix socket would bypass the delay.
check_tcp_only() {
  local connections
  connections=$(ss --no-header --unix state established | awk '$4 != "*"')
  [ -z "$connections" ] || die "$system uses Unix sockets: $connections"
}

start_dfs() {
  TMPDIR=$data start_cluster --replicas 2 "$@"
  trap stop EXIT
}

# start_dfs_group [dfs dev up arguments...]: starts the configuration that the manual recommends.
start_dfs_group() {
  local name
  start_dfs --tcp --masters 3 --secure "$@"
  export DFS_MASTER=$master DFS_CLUSTER=$work/cluster PATH=$bin:$PATH
  for name in master1 master2 master3; do METRICS_URLS+="http://$(dev admin $name)/metrics "; done
  # shellcheck disable=SC2016
  REMOUNT='dfs dev stop --dir "$DFS_CLUSTER" mount && dfs dev start --dir "$DFS_CLUSTER" mount'
}

# Makes the team directory. MooseFS and CephFS have no user quotas, and SeaweedFS gets a plain directory.
share() {
  export TEAM=$mnt/team TEAM_GID=$team_gid
  case $system in
    dfs-plain | seaweedfs) install -d -o nobody "$TEAM" ;;
    dfs*) make_team_directory "$TEAM" ;;
    cephfs) make_team_directory "$TEAM" set_cephfs_quota ;;
    *) make_team_directory "$TEAM" mfssetquota -L 100GiB -I 5000000 ;;
  esac
}

mount_others() {
  local number other
  export MOUNT_POINTS=$mnt
  for number in $(seq 2 "${MOUNTS:-1}"); do
    other=$data/mnt$number
    mkdir "$other"
    case $system in
      dfs*) DFS_STATE_DIR=$work/cluster/credentials/mount "$bin/dfs-fuse" --master "$master" "$other" ;;
      cephfs) mount_cephfs "$other" ;;
      *) mfsmount "$other" -H $moosefs_address 2>"$other.log" || die "cannot mount MooseFS: $(<"$other.log")" ;;
    esac
    others+=("$other")
    MOUNT_POINTS+=$'\n'$other
  done
}

# Turns the trash on, and takes a snapshot. In dfs it covers the whole filesystem; MooseFS's is a lazy copy of one directory.
protect() {
  mkdir "$mnt/old"
  cp "$0" "$mnt/old/file"
  if [[ $system = dfs* ]]; then
    "$bin/dfs" trash set "$mnt" --keep 24h
    "$bin/dfs" snapshot create "$mnt" before
    # A snapshot or a quota withholds directory grants for a second.
    sleep 1.5
  elif [[ $system = moosefs* ]]; then
    mfssettrashtime 86400 "$mnt"
    mfsmakesnapshot "$mnt/old" "$mnt/before"
  fi
}

start_moosefs() {
  export ROOT=$data MNT=$mnt
  ip address add $moosefs_address/32 dev lo
  ip netns attach mfs $$
  moosefs_started=1
  printf -v REMOUNT '%q remount' "$bench/moosefs.sh"
  "$bench/moosefs.sh" up >"$data/up.log" 2>&1 || die "MooseFS did not start: $(tail -n 5 "$data/up.log")"
}

stop() {
  local code=$?
  trap - EXIT
  set +e
  [ ${#others[@]} = 0 ] || umount --lazy "${others[@]}"
  [ -z "${work:-}" ] || ( (exit $code); stop_cluster)
  [ -z "${moosefs_started:-}" ] || "$bench/moosefs.sh" down >/dev/null 2>&1
  ! grep -qF " $mnt " /proc/mounts || umount --lazy "$mnt"
  stop_seaweedfs
  stop_cephfs
  exit $code
}

mkdir "$data"
mnt=$data/mnt others=()
export KEEP=1 LC_ALL=C REMOUNT='' METRICS_URLS=''
trap stop EXIT
trap 'exit 130' INT TERM
ip link set lo up
check_round_trip
case $system in
  dfs | dfs-plain) start_dfs_group ${THREADS:+-o "threads=$THREADS" -- cs --threads "$THREADS"} ;;
  dfs-writebehind) start_dfs_group -o writebehind ;;
  dfs-tcp) start_dfs --tcp ;;
  dfs-unix) start_dfs ;;
  moosefs) start_moosefs ;;
  moosefs-syncing) DURABLE=1 start_moosefs ;;
  seaweedfs) start_seaweedfs "$data"; mount_seaweedfs "$mnt" ;;
  cephfs) start_cephfs "$data"; mount_cephfs "$mnt" ;;
  *) die "unknown system $system" ;;
esac
if [ -n "${PRODUCTION:-}" ]; then
  share
  protect
fi >/dev/null
mount_others >/dev/null
if [ $# = 3 ]; then
  "$bench/fsbench.sh" "$mnt" | tee "$result"
else
  MNT=$mnt RESULT=$result "${@:4}"
fi
[ "$system" = dfs-unix ] || check_tcp_only
