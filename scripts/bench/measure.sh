#!/usr/bin/env bash
# Starts one system in a new network namespace, runs a command on it, and stops it. The caller installs what it needs.
# Usage: measure.sh SYSTEM DELAY_MS RESULT COMMAND...
# Writes the measured round-trip time to RESULT.rtt. The system's data stays in RESULT.d.
# With PRODUCTION=1, the trash is on, and a snapshot and a team directory exist. THREADS sets the workers of dfs.
# MOUNTS (1) is the number of clients. The round-trip time may exceed DELAY_MS by SLACK_MS (0.5).
# GATEWAY=1 adds dfs's gateway, with an account for the team's user. PROGRAMS is the directory of the library's programs.
# COMMAND gets these variables:
#   SYSTEM, DELAY_MS, DATA    the arguments, and the directory of the system's data
#   MNT, RESULT               the mount point, and the file for its figures
#   TEAM, TEAM_GID            the team directory and its group.
#   MOUNT_POINTS              the mount points of all clients, one on each line
#   REMOUNT                   a shell command that replaces the first client with a new one, or all clients of a peer
#   METRICS_URLS              the metrics page of each dfs master
#   DFS_MASTER, DFS_CLUSTER   the masters' addresses, and the directory for `dfs dev --dir`. `dfs` is in PATH.
#   CLIENT_CREDENTIAL         the credential of dfs's mount
#   LIBRARY_COMMAND           the program that uses the system's library, and its first arguments, one on each line
#   AWS_*, WEB*, FILER_URL    the addresses and secrets of the HTTP interfaces
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
# shellcheck source=scripts/bench/seaweedfs.sh
. "$root/scripts/bench/seaweedfs.sh"
# shellcheck source=scripts/bench/cephfs.sh
. "$root/scripts/bench/cephfs.sh"
# shellcheck source=scripts/bench/glusterfs.sh
. "$root/scripts/bench/glusterfs.sh"
set -o pipefail
[ $# -ge 4 ] || die "usage: measure.sh SYSTEM DELAY_MS RESULT COMMAND..."
system=$1 delay_ms=$2 result=$3
network=("$root/scripts/delay.sh" "$delay_ms")
[ "$delay_ms" != 0 ] || network=(unshare --net)
[ "$system" != glusterfs ] || network+=(unshare --mount)
[ "${BENCH_NAMESPACE_OF:-}" = $$ ] || BENCH_NAMESPACE_OF=$$ exec "${network[@]}" "$0" "$@"
bench=$root/scripts/bench data=$result.d
# MooseFS and GlusterFS refuse 127.0.0.1. moosefs.sh also has this address.
export peer_address=10.77.0.1

# await WHAT COMMAND...: polls until the command succeeds.
await() {
  local deadline=$((SECONDS + 90))
  until "${@:2}" >/dev/null; do
    [ $SECONDS -lt $deadline ] || { tail -n 5 "$DATA"/*.log >&2; die "$1 did not start within 90 s"; }
    sleep 0.05
  done
}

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

# Starts the configuration that the manual recommends.
start_dfs() {
  local name
  TMPDIR=$data start_cluster --replicas 2 --tcp --masters 3 --secure ${GATEWAY:+--gateway} ${THREADS:+-o "threads=$THREADS" -- cs --threads "$THREADS"}
  trap stop EXIT
  export DFS_MASTER=$master DFS_CLUSTER=$work/cluster PATH=$bin:$PATH CLIENT_CREDENTIAL=$work/cluster/credentials/mount/client.credential
  for name in master1 master2 master3; do METRICS_URLS+="http://$(dev admin $name)/metrics "; done
  printf -v REMOUNT 'dfs dev stop --dir %q mount && dfs dev start --dir %q mount' "$DFS_CLUSTER" "$DFS_CLUSTER"
  install -o nobody -m 600 "$CLIENT_CREDENTIAL" "$data/user.credential"
  printf -v LIBRARY_COMMAND '%s\n' "${PROGRAMS:-}/timed_io" "$master" "$data/user.credential"
}

# Gives the team's user an account on the gateway, whose root is the team directory.
add_account() {
  local key admin=(dfs --json --credential "$DFS_CLUSTER/admin.credential")
  eval "$(dev env)"
  "${admin[@]}" user create member --uid nobody --gid "$(id -g nobody)" --groups "$team_gid" --root /team --password-stdin <<<"$DFS_WEB_PASSWORD"
  key=$("${admin[@]}" key create member)
  AWS_ACCESS_KEY_ID=$(jq -r .access_key_id <<<"$key") AWS_SECRET_ACCESS_KEY=$(jq -r .secret_access_key <<<"$key")
  export WEB_URL=$DFS_WEB_URL WEBHDFS_URL=http${DFS_WEBHDFS_URL#webhdfs} WEB_COOKIE
  await "the account's session" log_in
}

log_in() {
  WEB_COOKIE=$(jq -n '{name: "member", password: env.DFS_WEB_PASSWORD}' |
    curl -q -fs --noproxy '*' -H "Origin: $WEB_URL" --json @- -o /dev/null -w '%header{set-cookie}' "$WEB_URL/api/session" | cut -d';' -f1)
}

start_moosefs() {
  export ROOT=$data MNT=$mnt
  ip netns attach mfs $$
  moosefs_started=1
  "$bench/moosefs.sh" up >"$data/up.log" 2>&1 || die "MooseFS did not start: $(tail -n 5 "$data/up.log")"
}

# Each of these mounts another client on a directory.
mount_dfs() { DFS_STATE_DIR=$work/cluster/credentials/mount "$bin/dfs-fuse" --master "$master" "$1"; }
mount_moosefs() { mfsmount "$1" -H $peer_address 2>"$1.log" || die "cannot mount MooseFS: $(<"$1.log")"; }
mount_local() (
  # It has a descriptor for each inode that the kernel knows.
  ulimit -n "$(ulimit -Hn)"
  mkdir -p "$DATA/files"
  "$tools/passthrough_ll" -o "source=$DATA/files,allow_other" "$1"
)

# Makes the team directory. MooseFS and CephFS have no user quotas, and GlusterFS's quotas are off.
share() {
  export TEAM=$mnt/team TEAM_GID=$team_gid
  case $system in
    dfs) make_team_directory "$TEAM" ;;
    moosefs) make_team_directory "$TEAM" mfssetquota -L 100GiB -I 5000000 ;;
    cephfs) make_team_directory "$TEAM" set_cephfs_quota ;;
    glusterfs) make_team_directory "$TEAM" true ;;
    *) install -d -o nobody "$TEAM" ;;
  esac
}

mount_others() {
  local number
  export MOUNT_POINTS=$mnt
  for number in $(seq 2 "${MOUNTS:-1}"); do
    others+=("$data/mnt$number")
    mkdir "${others[-1]}"
    "mount_$system" "${others[-1]}"
    MOUNT_POINTS+=$'\n'${others[-1]}
    # In CephFS, a stat of each file that another client has written can wait for 5 s.
    [ "$system" = dfs ] || REMOUNT+=$(printf ' && umount %q && mount_%q %q' "${others[-1]}" "$system" "${others[-1]}")
  done
}

# Turns the trash on, and takes a snapshot. In dfs it covers the whole filesystem; MooseFS's is a lazy copy of one directory.
protect() {
  mkdir "$mnt/old"
  cp "$0" "$mnt/old/file"
  if [[ $system = dfs ]]; then
    "$bin/dfs" trash set "$mnt" --keep 24h
    "$bin/dfs" snapshot create "$mnt" before
    # A snapshot or a quota withholds directory grants for a second.
    sleep 1.5
  elif [[ $system = moosefs ]]; then
    mfssettrashtime 86400 "$mnt"
    mfsmakesnapshot "$mnt/old" "$mnt/before"
  fi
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
  stop_glusterfs
  exit $code
}

mnt=$data/mnt others=()
mkdir "$data" "$mnt"
export KEEP=1 LC_ALL=C SYSTEM=$system DELAY_MS=$delay_ms DATA=$data REMOUNT METRICS_URLS='' LIBRARY_COMMAND tools
export -f die await mount_{moosefs,cephfs,glusterfs,seaweedfs,local}
printf -v REMOUNT 'umount %q && mount_%q %q' "$mnt" "$system" "$mnt"
trap stop EXIT
trap 'exit 130' INT TERM
ip link set lo up
ip address add $peer_address/32 dev lo
check_round_trip
case $system in
  dfs | moosefs) "start_$system" ;;
  cephfs) start_cephfs "$data"; LIBRARY_COMMAND=${PROGRAMS:-}/timed_io_cephfs$'\n'$CEPH_CONF ;;
  glusterfs) start_glusterfs "$data" $peer_address ;;
  seaweedfs) start_seaweedfs "$data" ;;
  local) ;;
  *) die "unknown system $system" ;;
esac
mountpoint -q "$mnt" || "mount_$system" "$mnt"
if [ -n "${PRODUCTION:-}" ]; then
  share
  [[ $system != dfs || -z ${GATEWAY:-} ]] || add_account
  protect
fi >/dev/null
mount_others >/dev/null
echo "started in $SECONDS s"
MNT=$mnt RESULT=$result "${@:4}"
# GlusterFS manages its bricks through Unix sockets, but moves no data through them.
[ "$system" = glusterfs ] || check_tcp_only
