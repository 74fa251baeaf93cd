#!/usr/bin/env bash
# The yardstick.
#   scripts/bench.sh production           everyday workloads in a team directory with three masters and TLS, beside MooseFS: times,
#                                         serial round trips and requests to the master, saved as target/bench/production.md
#   scripts/bench.sh sharing              files that two mounts use at once, and large directories, on the same clusters
#   scripts/bench.sh run COMMAND...       starts that cluster, runs COMMAND with the mount in $MNT, and stops it
#   scripts/bench.sh DIR                  one round on any mounted directory
#   scripts/bench.sh compare PEER...      dfs beside moosefs, seaweedfs or both, 2 replicas each: tables of ratios, saved
#                                         as target/bench/compare.md; exits 1 when a loopback line misses its bar
# DFS_BIN names the directory of the programs to measure; without it the packages' optimised build is made.
#
# For production: SYSTEMS (all) selects among dfs, dfs-writebehind, dfs-plain and moosefs, and WORKLOADS (all) among untar, rsync,
# clone, status, write, read, sqlite, rm, pip, import and reimport. DELAYS ("1 0") lists round-trip delays in ms, SCALE (100) is the
# workloads' size in percent, and ROUNDS (1) repeats everything. For sharing: SYSTEMS (dfs moosefs), and ENTRIES (18000), the files
# of the large directory. For run: SYSTEMS (dfs), DELAYS (1) and ROUNDS; bench/measure.sh lists what COMMAND gets.
#
# For DIR and compare:
# WORKLOADS (all) selects among stream, random, files, cached and tree. RUNTIME (5) is the seconds of each random workload, and
# FILES (2000) the small files of one thread. For compare, DELAYS (0) lists round-trip delays in ms, such as "0 1", and SYSTEMS
# selects among dfs-tcp, dfs-unix, moosefs, moosefs-syncing, seaweedfs and passthrough. See docs/bench/performance.md.
# For compare: ROUNDS (1) rounds of each in turn, medians are compared; SIZE (1G) of the big file; TREE, a tar file
# (/usr/include and /usr/share/perl, or so much of them as fits), of which `ulimit -Hn` has to hold twice the entries.
# Beside MooseFS run MooseFS with its own syncing on, and libfuse's passthrough_ll: what FUSE costs before any network or replica.
# The bars: no line slower than MooseFS (5 % is equal); create and find 3x as fast; untar, cp, grep and rm 4x, or within 1.25
# times passthrough's time; cached stat and open as fast as passthrough. The line that syncs each write has no bar: MooseFS's
# fsync syncs nothing.
. "$(dirname "$0")/lib.sh"
case "${1:-}" in
  production) [ $# = 1 ] || die "production takes no arguments, only variables"; exec "$root/scripts/bench/production.sh" ;;
  sharing) MOUNTS=2 SYSTEMS=${SYSTEMS:-dfs moosefs} exec "$root/scripts/bench/production.sh" \
    /usr/bin/python3 -B "$root/scripts/bench/sharing.py" "${ENTRIES:-18000}" ;;
  run) [ $# -gt 1 ] || die "run needs a command"; exec "$root/scripts/bench/production.sh" "${@:2}" ;;
esac
need_packages fio jq gcc libc6-dev fuse3
bench=$root/scripts/bench
. "$bench/selection.sh"
. "$bench/seaweedfs.sh"
check_workloads
case "${1:-}" in
  "") sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0"; exit 2 ;;
  compare) select_runs "${@:2}" ;;
  *) exec "$bench/fsbench.sh" "$1" ;;
esac

need_packages iproute2 iputils-ping procps perl python3 libfuse3-dev pkg-config
[[ ${systems[*]} != *moosefs* ]] || need_packages moosefs-master moosefs-chunkserver moosefs-client
! is_selected seaweedfs || need_seaweedfs
need_fuse
build_optimised
out=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-bench.XXXXXX")
# What is made in here goes to parts of the disk of its own: ext4 without a journal makes new files slowly, for minutes, where
# many were deleted.
chattr +T "$out" 2>/dev/null || true
rounds=${ROUNDS:-1}
trap 'rm -rf "$out"' EXIT
trap 'exit 130' INT TERM
entries_max=$((($(ulimit -Hn) - 2000) / 2))
if [ -z "${TREE:-}" ]; then
  export TREE=$out/tree.tar
  (cd / && find usr/include usr/share/perl) | sed -n "1,${entries_max}p" | tar -C / --no-recursion -cf "$TREE" -T -
fi
entries=$(tar -tf "$TREE" | wc -l)
[ "$entries" -le $entries_max ] || die "$TREE has $entries entries, and passthrough has descriptors for $entries_max: raise ulimit -Hn"
# Each system is up only while it is measured, so that neither pays for the other's memory and dirty pages; what
# it stored goes at the end of all, for the same reason, but for its few large files.
export KEEP=1
# shellcheck disable=SC2046
gcc -O2 -w -o "$out/passthrough_ll" /usr/share/doc/libfuse3-dev/examples/passthrough_ll.c $(pkg-config --cflags --libs fuse3)
# Ticks of all processors so far, and those of them that a virtual machine's host has kept from it.
ticks() { awk '/^cpu / { for (i = 2; i <= 9; i++) all += $i; print all, $9 }' /proc/stat; }
ticks_before=$(ticks)
# measured NAME: that system's round is over.
measured() {
  local now
  now=$(ticks)
  echo "$ticks_before $now" | awk -v name="$1" '{ printf "%s %.1f\n", name, 100 * ($4 - $2) / ($3 - $1) }' >>"$out/steal"
  ticks_before=$now
  # The lines behind a failure work on less than they should, and would look fast.
  ! grep -q FAILED "$out/$1.$delay.$round" || die "a workload failed on $1, so no table is written. Is the disk full?"
  find "$out" -mindepth 2 -type f -size +8M -delete
}
passthrough() (
  mkdir -p "$out/passthrough.$round.d" "$out/through"
  # It has a descriptor for each inode that the kernel knows: those of the tree and of its copy.
  ulimit -n "$(ulimit -Hn)"
  "$out/passthrough_ll" -o source="$out/passthrough.$round.d" "$out/through"
  trap 'umount -l "$out/through"' EXIT
  "$bench/fsbench.sh" "$out/through" | tee "$out/passthrough.0.$round"
)
for round in $(seq "$rounds"); do
  for delay in "${delays[@]}"; do
    for system in "${systems[@]}"; do
      is_due "$system" "$delay" "$round" || continue
      say "$system, $delay ms of delay, round $round"
      sync
      if [ "$system" = passthrough ]; then
        passthrough
      else
        DFS_BIN=$bin "$bench/measure.sh" "$system" "$delay" "$out/$system.$delay.$round"
      fi
      measured "$system"
    done
  done
done

table=$root/target/bench/compare.md
mkdir -p "$root/target/bench"
describe_run "a tree of $entries entries" >"$table"
python3 "$bench/compare_report.py" "$out" >>"$table" && status=0 || status=$?
say "$table"
cat "$table"
exit $status
