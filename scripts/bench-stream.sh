#!/usr/bin/env bash
# Reads and writes one large file with three masters and TLS, beside MooseFS and SeaweedFS. Prints times and CPU costs, and saves
# them as target/bench/streams.md. The method is in docs/bench/streams.md. Needs root.
#
# Usage: scripts/bench-stream.sh [MIB]     Size of the file (default: 1200)
#   SYSTEMS     among dfs, moosefs and seaweedfs (default: all)
#   WORKLOADS   among write, read, read8, mmap, random128k, random4k and cold (the default), and read32 and write32
#   DELAYS      round-trip delays in ms (default: "0 1")
#   ROUNDS      repetitions, of which the tables show the median (default: 1)
#   THREADS     gives dfs's client and chunk servers this many workers, and also measures their tasks and locks
#   DFS_BIN     the directory of the programs to measure; without it the packages' optimised build is made
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
case ${1:-} in
  -h | --help) sed -n '2,/^#   DFS_BIN/s/^# \{0,1\}//p' "$0"; exit ;;
esac
bench=$root/scripts/bench
# shellcheck source=scripts/bench/selection.sh
. "$bench/selection.sh"
# shellcheck source=scripts/bench/scratch.sh
. "$bench/scratch.sh"
# shellcheck source=scripts/bench/seaweedfs.sh
. "$bench/seaweedfs.sh"
mib=${1:-1200}
[[ $mib =~ ^[1-9][0-9]{1,5}$ && $mib -ge 32 ]] || die "$mib is not a size of at least 32 MiB; see --help"
[[ ${THREADS:-1} =~ ^[1-9][0-9]?$ ]] || die "THREADS must be a number of workers, not \"$THREADS\""
usual="write read read8 mmap random128k random4k cold"
read -ra systems <<<"${SYSTEMS:-dfs moosefs seaweedfs}"
read -ra workloads <<<"${WORKLOADS:-$usual}"
check_words system "dfs moosefs seaweedfs" "${systems[@]}"
check_words workload "$usual read32 write32" "${workloads[@]}"
select_delays "0 1"
[ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems and creates network namespaces"

need_packages acl gcc libc6-dev fuse3 iproute2 iputils-ping procps python3
! is_selected moosefs || need_packages moosefs-master moosefs-chunkserver moosefs-client
! is_selected seaweedfs || need_seaweedfs
need_fuse
build_optimised
bin=$(realpath "$bin")
make_scratch stream
if [ -n "${THREADS:-}" ]; then
  export THREADS DFS_PROFILE_DIR=$out/profiles
  mkdir "$DFS_PROFILE_DIR"
fi

for round in $(seq "${ROUNDS:-1}"); do
  for delay in "${delays[@]}"; do
    for system in "${systems[@]}"; do
      say "$system, $delay ms of delay, round $round"
      result=$out/$system.$delay.$round
      PRODUCTION=1 DFS_BIN=$bin "$bench/measure.sh" "$system" "$delay" "$result" python3 -B "$bench/streams.py" "$mib" "${workloads[@]}"
      rm -rf --one-file-system "$result.d"
    done
  done
done
table=$root/target/bench/streams.md
mkdir -p "${table%/*}"
{
  describe_run "a file of $mib MiB"
  python3 -B "$bench/streams_report.py" "$out"
} >"$table"
say "$table"
cat "$table"
