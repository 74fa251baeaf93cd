#!/usr/bin/env bash
# Measures usage totals, snapshots, quotas and the trash on a cluster with default settings.
# Needs root and /dev/fuse. The method is in docs/bench/protection.md.
#
# Usage: scripts/bench-protection.sh [OPTION...]
#   --files COUNT       Files in the large tree, rounded up to a multiple of 8,000 (default: 1000000)
#   --snapshots COUNT   Snapshots for the memory measurement (default: 100)
#   --changes COUNT     Files changed after each of them (default: 1000)
#   --rounds COUNT      Repetitions of each time and rate (default: 5)
#   --batch COUNT       Files that each of the 8 threads creates and unlinks in a round (default: 2000)
#   --moosefs           Also time MooseFS on a tree of the same size
# DFS_BIN names the directory of the programs to measure; without it the packages' optimised build is made.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
export LC_ALL=C
files=1000000 snapshots=100 changes=1000 rounds=5 batch=2000 moosefs=''
threads=8 per_dir=1000 quota=$((256 << 20))

while [ $# -gt 0 ]; do
  case $1 in
    --files | --snapshots | --changes | --rounds | --batch)
      [[ ${2:-} =~ ^[1-9][0-9]*$ ]] || die "$1 needs a positive number"
      declare "${1#--}=$2"
      shift ;;
    --moosefs) moosefs=yes ;;
    -h | --help) sed -n '2,/^# DFS_BIN/s/^# \{0,1\}//p' "$0"; exit ;;
    *) die "unknown argument $1; see --help" ;;
  esac
  shift
done
groups=$(((files + threads * per_dir - 1) / (threads * per_dir)))
files=$((groups * threads * per_dir))

[ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems and drops the page cache"
need_packages jq gcc libc6-dev fuse3
[ -z "$moosefs" ] || need_packages moosefs-master moosefs-chunkserver moosefs-client iproute2
need_fuse
build_optimised
start_cluster
export PATH=$bin:$PATH
second=$work/second
trap 'code=$?; set +e; ! mountpoint -q "$second" || umount -l "$second"; (exit $code); stop_cluster' EXIT
gcc -O2 -w -pthread -o "$work/mdbench" "$root/scripts/bench/mdbench.c"

# record NAME VALUE
record() {
  printf '%-24s %s\n' "$@"
  jq -n --arg name "$1" --argjson value "$2" '{$name, $value}' >>"$work/results"
}

# timed NAME COMMAND...: records the command's duration in milliseconds.
timed() {
  local began=${EPOCHREALTIME/./}
  "${@:2}" >/dev/null
  local us=$((${EPOCHREALTIME/./} - began))
  record "$1" "$(jq -n "$us / 1000")"
}

measure_rates() {
  local round turn rates modes=(plain protected)
  mkdir "$mnt/plain" "$mnt/protected"
  dfs trash set "$mnt/plain" --keep off >/dev/null
  dfs quota set "$mnt/protected" --bytes 1T --inodes 100M >/dev/null
  for ((round = 0; round < rounds; round++)); do
    for turn in 0 1; do
      local mode=${modes[(round + turn) % 2]}
      rates=$("$work/mdbench" "$mnt/$mode/$round" "$batch" $threads 4096)
      record "create-$mode" "$(sed -n 's/^create //p' <<<"$rates")"
      record "unlink-$mode" "$(sed -n 's/^unlink //p' <<<"$rates")"
    done
  done
}

measure_overshoot() {
  local round writer dir total mounts=("$mnt" "$second")
  mkdir "$second"
  dfs-fuse --master "$master" "$second"
  for ((round = 0; round < rounds; round++)); do
    dir=limited$round
    mkdir "$mnt/$dir"
    dfs quota set "$mnt/$dir" --bytes $quota >/dev/null
    for ((writer = 0; writer < threads; writer++)); do
      dd if=/dev/zero of="${mounts[writer % 2]}/$dir/$writer" bs=128K count=$((2 * quota >> 17)) 2>"$work/dd.$writer" &
    done
    wait
    [ "$(grep -l 'quota exceeded' "$work"/dd.* | wc -l)" = $threads ] || die "a writer did not get EDQUOT: $(cat "$work"/dd.*)"
    total=$(stat -c %s "$mnt/$dir"/* | jq -s add)
    record overshoot $(((total - quota) / threads / 1024))
  done
  umount "$second"
}

# make_tree DIR: creates DIR/GROUP/tTHREAD/fNUMBER.
make_tree() {
  local group
  mkdir "$1"
  for ((group = 0; group < groups; group++)); do "$work/mdbench" "$1/$group" $per_dir $threads 0 create >/dev/null; done
}

# Appends to half of some random files, changes the mode of a quarter, and replaces the rest by rename.
change_files() (
  cd "$mnt/tree"
  shuf -i "0-$((files - 1))" -n "$changes" | awk -v threads=$threads -v per_dir=$per_dir \
    '{ printf "%d/t%d/f%06d\n", $1 / per_dir / threads, $1 / per_dir % threads, $1 % per_dir }' >"$work/chosen"
  sed -n '1~2p' "$work/chosen" | while read -r file; do echo change >>"$file"; done
  sed -n '2~4p' "$work/chosen" | xargs -r chmod 600
  sed -n '4~4p' "$work/chosen" | xargs -r sed -i ''
)

# record_memory NAME: records the master's resident memory in MiB, as it runs and after a restart.
record_memory() {
  local name
  for name in "$1" "$1-restarted"; do
    wait_status "idle cluster" 900 '.servers_up == 3 and .chunks_open == 0 and .chunks_recovering == 0'
    record "$name" "$(awk '/^VmRSS:/ { print $2 / 1024 }' "/proc/$(<"$work/cluster/run/master.pid")/status")"
    [ "$name" = "$1" ] || break
    dev kill master
    dev start master
  done
}

measure_tree() {
  local n
  make_tree "$mnt/tree"
  record_memory memory-before
  [ "$(dfs --json du "$mnt/tree" | jq '.paths[0].inodes')" = $((files + groups * (threads + 1) + 1)) ] || die "dfs du miscounts the tree"
  for ((n = 0; n < rounds; n++)); do
    timed du dfs du "$mnt/tree"
    timed snapshot dfs snapshot create "$mnt/tree" idle
    dfs snapshot delete "$mnt/tree" idle >/dev/null
  done
  for ((n = 0; n < snapshots; n++)); do
    dfs snapshot create "$mnt/tree" "$n" >/dev/null
    change_files
  done
  record_memory memory-after
  dfs --master "$master" fsck
}

measure_moosefs() (
  export ROOT=$work/moosefs MNT=$work/moosefs-mount
  trap '"$root/scripts/bench/moosefs.sh" down >/dev/null 2>&1 || true' EXIT
  "$root/scripts/bench/moosefs.sh" up >"$work/moosefs.log" 2>&1 || die "MooseFS does not start: $(tail "$work/moosefs.log")"
  make_tree "$MNT/tree"
  for ((n = 0; n < rounds; n++)); do
    timed du-moosefs nsenter --net=/run/netns/mfs mfsdirinfo "$MNT/tree"
    timed snapshot-moosefs nsenter --net=/run/netns/mfs mfsmakesnapshot "$MNT/tree" "$MNT/snapshot$n"
  done
)

say "usage, snapshots and memory with $files files"
measure_tree
# The other measurements start with an empty master.
dev down >/dev/null
rm -rf --one-file-system "$work/cluster"
dev up --mount "$mnt" >/dev/null
master=$(dev addr)
say "create and unlink"
measure_rates
say "quota overshoot"
measure_overshoot
dev down >/dev/null
if [ -n "$moosefs" ]; then
  say "MooseFS"
  measure_moosefs
fi

say "$files files, $snapshots snapshots of $changes changes; medians of $rounds rounds, with the range"
jq -rs '
  def median: sort | (.[(length - 1) / 2 | floor] + .[length / 2 | floor]) / 2;
  def short: if fabs >= 100 then round else . * 10 | round / 10 end;
  def of($name): map(select(.name == $name).value);
  def shown: if length == 0 then "" elif length == 1 then .[0] | short else "\(median | short) (\(min | short) to \(max | short))" end;
  def row($title; $name; $other; $target):
    (if of($other) == [] then "" else (of($name) | median) / (of($other) | median) * 1000 | round / 1000 end) as $ratio
    | "| \($title) | \(of($name) | shown) | \(of($other) | shown) | \($ratio) | \($target) |";
  "| Measure (baseline) | Result | Baseline | Ratio | Target |",
  "|---|--:|--:|--:|---|",
  row("`dfs du`, ms (MooseFS)"; "du"; "du-moosefs"; "10 ms"),
  row("Snapshot of the idle tree, ms (MooseFS)"; "snapshot"; "snapshot-moosefs"; "100 ms"),
  row("Master memory with snapshots, MiB (before them)"; "memory-after"; "memory-before"; "ratio below 2"),
  row("The same after a restart"; "memory-after-restarted"; "memory-before-restarted"; "ratio below 2"),
  row("Quota overshoot per writer, KiB"; "overshoot"; ""; "1,024 KiB"),
  row("Creates per second with trash and quota (without)"; "create-protected"; "create-plain"; "ratio 0.9"),
  row("Unlinks per second with trash and quota (without)"; "unlink-protected"; "unlink-plain"; "ratio 0.9")
' "$work/results"
