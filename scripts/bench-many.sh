#!/usr/bin/env bash
# Many mounts work at once, with three masters and TLS, beside MooseFS and CephFS. Prints their rates and the metadata server's
# costs, and saves the tables as target/bench/many.md. The method is in docs/bench/many-clients.md. Needs root.
#
# Usage: scripts/bench-many.sh
#   SYSTEMS     among dfs, moosefs and cephfs (the default), and dfs-base
#   WORKLOADS   among log, pairs, private, shared and purge (default: all). purge follows private or shared, and only on dfs.
#   MOUNTS      clients (default: 6)
#   PROCESSES   processes on all of them together (default: 24)
#   FILES       files of all processes together, for each of private and shared (default: 7200)
#   BYTES       the size of each file (default: 4000)
#   WRITE_S     seconds after which the writers of files stop early, which bounds a slow system's round (default: 20)
#   DELAYS      round-trip delays in ms (default: 1)
#   SLACK_MS    by how much the measured round trip may exceed the delay (default: 0.5). A virtual machine can be slow to wake up.
#   ROUNDS      repetitions, of which the tables show the median (default: 1)
#   RESULTS     a directory that keeps the figures. The tables then include the other systems of earlier runs with the same settings.
#   BASE_BIN    the directory of the programs of dfs-base, such as an earlier release's
#   DFS_BIN     the directory of the programs to measure; without it the packages' optimised build is made
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
if [ $# != 0 ]; then
  sed -n '2,/^#   DFS_BIN/s/^# \{0,1\}//p' "$0"
  [[ $1 = -h || $1 = --help ]]
  exit
fi
bench=$root/scripts/bench
# shellcheck source=scripts/bench/selection.sh
. "$bench/selection.sh"
# shellcheck source=scripts/bench/scratch.sh
. "$bench/scratch.sh"
# shellcheck source=scripts/bench/cephfs.sh
. "$bench/cephfs.sh"
all_workloads="log pairs private shared purge"
read -ra systems <<<"${SYSTEMS:-dfs moosefs cephfs}"
read -ra workloads <<<"${WORKLOADS:-$all_workloads}"
check_words system "dfs dfs-base moosefs cephfs" "${systems[@]}"
check_words workload "$all_workloads" "${workloads[@]}"
[[ ${workloads[*]} != *purge* || ${workloads[*]} =~ private|shared ]] || die "purge needs the files of private or shared"
select_delays 1
export MOUNTS=${MOUNTS:-6}
processes=${PROCESSES:-24} files=${FILES:-7200} bytes=${BYTES:-4000} write_s=${WRITE_S:-20}
for count in "$MOUNTS" "$processes" "$files" "$bytes" "$write_s"; do
  [[ $count =~ ^[1-9][0-9]{0,8}$ ]] || die "MOUNTS, PROCESSES, FILES, BYTES and WRITE_S must be positive numbers, not \"$count\""
done
((2 <= MOUNTS && MOUNTS <= processes && processes <= files)) || die "needs at least two mounts, a process for each, and a file for each process"
! is_selected dfs-base || [ -x "${BASE_BIN:-}/dfs-fuse" ] || die "dfs-base needs BASE_BIN, the directory of its programs"
[ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems and creates network namespaces"

settings="$processes processes on $MOUNTS mounts, $files files of $bytes bytes"
if [ -n "${RESULTS:-}" ]; then
  mkdir -p "$RESULTS"
  [[ ! -e $RESULTS/settings || $(<"$RESULTS/settings") = "$settings" ]] || die "$RESULTS has figures for $(<"$RESULTS/settings"): name another directory"
  echo "$settings" >"$RESULTS/settings"
fi
need_packages acl gcc libc6-dev fuse3 iproute2 iputils-ping linux-perf procps python3
! is_selected moosefs || need_servers moosefs-master moosefs-chunkserver moosefs-client
! is_selected cephfs || need_cephfs
need_fuse
perf stat --event raw_syscalls:sys_enter true 2>/dev/null || die "perf cannot count system calls here: it needs tracefs and the right to trace"
! is_selected dfs || build_optimised
make_scratch many
results=${RESULTS:-$out/results}
mkdir -p "$results"
for system in "${systems[@]}"; do rm -f "$results/$system".*; done

for round in $(seq "${ROUNDS:-1}"); do
  for delay in "${delays[@]}"; do
    for system in "${systems[@]}"; do
      say "$system, $delay ms of delay, round $round"
      result=$out/$system.$delay.$round programs=$bin
      [ "$system" != dfs-base ] || programs=$BASE_BIN
      PRODUCTION=1 DFS_BIN=$(realpath -m "$programs") "$bench/measure.sh" "${system%-base}" "$delay" "$result" \
        /usr/bin/python3 -B "$bench/many.py" "$processes" "$files" "$bytes" "$write_s" "${workloads[@]}"
      cp "$result" "$result.rtt" "$results/"
    done
  done
done
table=$root/target/bench/many.md
mkdir -p "${table%/*}"
{
  describe_run "$settings"
  /usr/bin/python3 -B "$bench/many_report.py" "$results"
} >"$table"
say "$table"
cat "$table"
