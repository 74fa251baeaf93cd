#!/usr/bin/env bash
# Measures how long applications stall when the leader of three masters fails, and what a group costs in creates per second.
# Needs root and /dev/fuse. The method is in docs/bench/failover.md.
#
# Usage: scripts/bench-failover.sh [OPTION...] [populate] [stalls] [creates]     Default: all three parts.
#   --files COUNT     Files of 4 KiB in the cluster (default: 1000000)
#   --keep DIR        Keep the populated cluster in DIR, and reuse the one that is there
#   --rounds COUNT    Repetitions of each measurement (default: 3)
#   --seconds COUNT   Time for which the workload continues after a fault (default: 20)
#   --faults LIST     Comma-separated: none, kill, freeze, kill-with-mount, freeze-with-mount, hand-over, terminate (default: all)
#   --creates COUNT   Files that each of the 8 threads creates in one round (default: 2000)
# DFS_BIN names the directory of the programs to measure; without it the packages' optimised build is made.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
export LC_ALL=C
declare -A fault_title=(
  [none]='No fault'
  [kill]='kill -9 of the leader'
  [freeze]='SIGSTOP of the leader'
  [kill-with-mount]='kill -9 of the leader and a second mount'
  [freeze-with-mount]='SIGSTOP of the leader and a second mount'
  [hand-over]='Planned hand-over'
  [terminate]='SIGTERM to the leader'
)
faults=(none kill freeze kill-with-mount freeze-with-mount hand-over terminate)
files=1000000 keep='' rounds=3 seconds=20 creates=2000 parts=()

while [ $# -gt 0 ]; do
  case $1 in
    populate | stalls | creates) parts+=("$1") ;;
    --files | --rounds | --seconds | --creates)
      [[ ${2:-} =~ ^[1-9][0-9]*$ ]] || die "$1 needs a positive number"
      declare "${1#--}=$2"
      shift ;;
    --keep) keep=$(realpath -m "${2:?--keep needs a directory}"); shift ;;
    --faults) IFS=, read -ra faults <<<"${2:?--faults needs a list}"; shift ;;
    -h | --help) sed -n '2,/^# DFS_BIN/s/^# \{0,1\}//p' "$0"; exit ;;
    *) die "unknown argument $1; see --help" ;;
  esac
  shift
done
[ ${#parts[@]} -gt 0 ] || parts=(populate stalls creates)
for fault in "${faults[@]}"; do [ -n "${fault_title[$fault]:-}" ] || die "unknown fault $fault; see --help"; done
wanted() { [[ " ${parts[*]} " = *" $1 "* ]]; }

[ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems and makes a network namespace"
need_packages jq gcc libc6-dev fuse3
! wanted creates || need_packages moosefs-master moosefs-chunkserver moosefs-client iproute2
need_fuse
build_optimised
out=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-failover.XXXXXX")
# Spreads the clusters over the disk: ext4 creates files slowly where many were deleted.
chattr +T "$out" 2>/dev/null || true
# For the same reason, the new clusters' data stays in $out until the end.
export KEEP=1
work=${keep:-$out/populated} second=$out/second
mnt=$work/mnt
probe='' holder='' second_client='' is_up=''

# end_process PID: for children of this script. Does nothing if PID is empty.
end_process() { [ -z "$1" ] || { kill -KILL "$1"; wait "$1"; } 2>/dev/null || true; }

remove_second_mount() {
  # The client goes first, because the holder may be waiting for it.
  end_process "$second_client"
  end_process "$holder"
  [ -z "$second_client" ] || umount -l "$second" || true
  second_client='' holder=''
}

clean_up() {
  local code=$?
  trap - EXIT
  remove_second_mount
  [ -z "$probe" ] || kill -KILL "$probe" 2>/dev/null || true
  if [ -n "$is_up" ]; then
    [ $code = 0 ] || tail -n 15 "$work"/cluster/log/*.log >&2 || true
    dev down || true
  fi
  rm -rf --one-file-system "$out"
  exit $code
}
trap clean_up EXIT
trap 'exit 130' INT TERM
gcc -O2 -Wall -Wextra -pthread -o "$out/failover" "$root/scripts/bench/failover.c"
gcc -O2 -w -pthread -o "$out/mdbench" "$root/scripts/bench/mdbench.c"

# wait_until WHAT COMMAND...
wait_until() {
  # Finalization can take 4 ms per chunk on a small machine.
  local limit=$((600 + files / 200))
  local end=$((SECONDS + limit))
  until "${@:2}" >"$out/waiting" 2>&1; do
    [ $SECONDS -lt $end ] || die "not within $limit s: $1: $(cat "$out/waiting")"
    sleep 0.25
  done
}
status_is() { status | jq -e "$1"; }
# has_started PID OUTPUT_FILE: also true if the process has failed, which the caller finds out later.
has_started() { grep -qx ready "$2" || ! kill -0 "$1"; }
leader() { status | jq -er '.group.masters[] | select(.role == "leader") | .name'; }

# Also waits for the session of a lost mount to expire, since it would delay the next failover.
settle() {
  wait_until "a healthy cluster with one session" status_is '.servers_up == 3 and .chunks_recovering == 0 and .sessions == 1
    and all(.group.masters[]; .up and (.catching_up | not))'
}

start_populated() {
  local have began
  say "three masters with $files files, in $work"
  is_up=1
  dev up --masters 3 --tcp --mount "$mnt" >/dev/null
  master=$(dev addr)
  settle
  have=$(cat "$work/files" 2>/dev/null || echo 0)
  [ "$have" -le "$files" ] || die "$work already has $have files: pass --files $have, or another directory"
  if [ "$have" -lt "$files" ]; then
    began=$SECONDS
    "$out/failover" populate "$mnt" "$files"
    echo "$files" >"$work/files"
    echo "created $((files - have)) files in $((SECONDS - began)) s"
    # Chunks are finalized after 30 s without writes. The count below comes from a periodic scan, so it is 0 at first.
    sleep 30
    wait_until "finalized chunks" status_is '.chunks_open == 0'
    sync --file-system "$work"
  fi
}

add_second_mount() {
  mkdir -p "$second"
  "$bin/dfs-fuse" --foreground --master "$master" -o tcp,nosupervise "$second" 2>>"$work/cluster/log/second.log" &
  second_client=$!
  # The shell would report its death in the middle of the results.
  disown
  wait_until "the second mount" mountpoint -q "$second"
  "$out/failover" hold "$second" "$files" >"$out/holder" 2>&1 &
  holder=$!
  wait_until "open files on the second mount" has_started "$holder" "$out/holder"
  kill -0 "$holder" 2>/dev/null || die "the second mount's workload failed: $(cat "$out/holder")"
}

# strike FAULT LEADER
strike() {
  local victims=("$(cat "$work/cluster/run/$2.pid")" ${second_client:+"$second_client"})
  case $1 in
    kill*) kill -KILL "${victims[@]}" ;;
    freeze*) kill -STOP "${victims[@]}" ;;
    terminate) kill -TERM "${victims[@]}" ;;
    hand-over) "$bin/dfs" --master "$master" master hand-over >/dev/null ;;
  esac
}

# measure_stalls FAULT: appends "FAULT OPERATION SECONDS COUNT" lines to $out/stalls.
measure_stalls() {
  local old
  rm -rf "$mnt/run"
  mkdir "$mnt/run"
  [[ $1 != *-with-mount ]] || add_second_mount
  "$out/failover" probe "$mnt" "$files" >"$out/probe" &
  probe=$!
  wait_until "the workload" has_started "$probe" "$out/probe"
  sleep 3
  old=$(leader)
  strike "$1" "$old"
  sleep "$seconds"
  kill -TERM "$probe" 2>/dev/null || true
  wait "$probe" || die "the workload failed under the fault $1"
  probe=''
  [ "$1" = none ] || [ "$(leader)" != "$old" ] || die "$old still leads after the fault $1"
  sed "/^ready/d; s/^/$1 /" "$out/probe" | tee -a "$out/stalls" |
    awk '{ line = line sprintf(", %s %.2f s (%d calls)", $2, $3, $4) } END { print $1 line }'
  remove_second_mount
  case $1 in
    freeze*) dev resume "$old" ;;
    kill* | terminate) dev start "$old" ;;
  esac
  settle
}

# measure_creates SYSTEM MOUNT_POINT
measure_creates() {
  sync --file-system "$out"
  "$out/mdbench" "$2/creates" "$creates" 8 4096 create | sed "s/^create/$1/" | tee -a "$out/creates"
}

creates_on_new_cluster() (
  TMPDIR=$out start_cluster --masters "$1" --tcp
  measure_creates "masters-$1" "$mnt"
)

creates_on_moosefs() (
  export ROOT=$out/moosefs.$round MNT=$out/moosefs-mnt
  trap '"$root/scripts/bench/moosefs.sh" down >/dev/null 2>&1 || true' EXIT
  "$root/scripts/bench/moosefs.sh" up >"$out/moosefs.log" 2>&1 || die "MooseFS did not start: $(tail -n 5 "$out/moosefs.log")"
  measure_creates moosefs "$MNT"
)

# summarize FILE KEY COLUMN: prints the median, minimum and maximum of a column in the lines that start with KEY.
summarize() {
  grep "^$2 " "$1" | cut -d' ' -f"$3" | sort -g | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)], all[1], all[NR] }'
}

print_stalls() {
  local fault operation
  printf '\nLongest stall in seconds: the worst of %s rounds, and the median in parentheses.\n\n' "$rounds"
  printf '| Fault | Create | Open and read | Write and fsync |\n|---|--:|--:|--:|\n'
  for fault in "${faults[@]}"; do
    printf '| %s |' "${fault_title[$fault]}"
    for operation in create read fsync; do
      summarize "$out/stalls" "$fault $operation" 3 | awk '{ printf " %.2f (%.2f) |", $3, $1 }'
    done
    echo
  done
}

# creates_row SYSTEM TITLE
creates_row() { summarize "$out/creates" "$1" 2 | awk -v title="$2" '{ printf "| %s | %d | %d to %d |\n", title, $1, $2, $3 }'; }

print_creates() {
  printf '\nCreates per second with 8 threads, over %s rounds.\n\n| System | Median | Range |\n|---|--:|--:|\n' "$rounds"
  creates_row masters-1 'dfs, one master'
  creates_row masters-3 'dfs, three masters'
  [ -z "$is_populated" ] || creates_row populated "dfs, three masters, $files files"
  creates_row moosefs "MooseFS $(dpkg-query -W -f='${Version}' moosefs-master)"
}

is_populated=''
if wanted populate || wanted stalls; then
  is_populated=1
  start_populated
  for round in $(seq "$rounds"); do
    wanted stalls || break
    say "stalls, round $round"
    for fault in "${faults[@]}"; do measure_stalls "$fault"; done
  done
  if wanted creates; then
    say "creates in the populated cluster"
    rm -rf "$mnt/run"
    for round in $(seq "$rounds"); do
      mkdir -p "$mnt/run/$round"
      measure_creates populated "$mnt/run/$round"
    done
  fi
  rm -rf "$mnt/run"
  dev down
  is_up=''
fi
for round in $(seq "$rounds"); do
  wanted creates || break
  say "creates in new clusters, round $round"
  creates_on_new_cluster 1
  creates_on_new_cluster 3
  creates_on_moosefs
done

say "results"
echo "$("$bin/dfs" --version), $(nproc) cores of $(sed -n '0,/^model name/s/^model name\s*: //p' /proc/cpuinfo), Linux $(uname -r)"
! wanted stalls || print_stalls
! wanted creates || print_creates
