#!/usr/bin/env bash
# Times every interface in the production configuration, beside the peers that have it and beside local FUSE. Prints one table with
# the worst ratio first, and saves it as target/bench/performance.md. The method is in docs/bench/performance.md. Needs root.
#
# Usage: scripts/bench.sh                   measures, and prints the table
#        scripts/bench.sh report            prints the table of the earlier runs with SEED and SCALE
#        scripts/bench.sh run COMMAND...    runs COMMAND instead of the rows, by default on dfs with 1 ms; bench/measure.sh lists what it gets
#   ROWS      rows or the beginnings of their names, such as "mount.large s3.get-small" (default: all). The interfaces are mount,
#             library, s3, webhdfs, browser and mirror.
#   SYSTEMS   among dfs, moosefs, cephfs, glusterfs, seaweedfs and local (default: all). The table takes the others from earlier runs.
#   DELAYS    round-trip delays in ms (default: "1 0")
#   ROUNDS    repetitions, of which the table shows the median (default: 1)
#   SEED      chooses the sizes, counts and contents (default: a random one)
#   SCALE     the sizes and counts in percent (default: 100)
#   LIMIT_S   seconds after which a peer's row is stopped, once it has also taken three times as long as dfs (default: 3, and more above a scale of 100)
#   THREADS   gives dfs's client and chunk servers this many workers, adds rows with 32 streams, and logs the busiest task and lock
#   DFS_BIN   the directory of the programs to measure, with examples/timed_io; without it the packages' optimised build is made
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
if [[ ! $* =~ ^(|report|run\ .+)$ ]]; then
  sed -n '2,/^#   DFS_BIN/s/^# \{0,1\}//p' "$0"
  [[ $1 = -h || $1 = --help ]]
  exit
fi
bench=$root/scripts/bench mode=${1:-rows} failures=()
# shellcheck source=scripts/bench/selection.sh
. "$bench/selection.sh"
# shellcheck source=scripts/bench/scratch.sh
. "$bench/scratch.sh"
# shellcheck source=scripts/bench/cephfs.sh
. "$bench/cephfs.sh"
# shellcheck source=scripts/bench/glusterfs.sh
. "$bench/glusterfs.sh"
# shellcheck source=scripts/bench/seaweedfs.sh
. "$bench/seaweedfs.sh"
all_systems="dfs moosefs cephfs glusterfs seaweedfs local"
rows=(/usr/bin/python3 -B "$bench/rows.py")

# Leaves in $systems those that have a selected row.
select_rows() {
  local system useful kept=()
  [[ $mode != report || -n ${SEED:-} ]] || die "report needs the SEED of the earlier runs"
  export SEED=${SEED:-$RANDOM} SCALE=${SCALE:-100}
  [[ $SEED =~ ^(0|[1-9][0-9]{0,8})$ && $SCALE =~ ^[1-9][0-9]{0,3}$ ]] || die "SEED must be a number, and SCALE a percentage from 1 to 9999"
  export LIMIT_S=${LIMIT_S:-$((SCALE > 100 ? 3 * SCALE / 100 : 3))} DELAYS=${delays[*]} SAMPLES=$root/target/bench/seed$SEED-scale$SCALE.jsonl
  [[ "$LIMIT_S ${THREADS:-1}" =~ ^[1-9][0-9]*\ [1-9][0-9]?$ ]] || die "LIMIT_S and THREADS must be positive numbers"
  need_packages python3
  useful=$("${rows[@]}" systems)
  for system in "${systems[@]}"; do [[ " $useful " != *" $system "* ]] || kept+=("$system"); done
  [ ${#kept[@]} != 0 ] || die "none of the SYSTEMS has one of the ROWS"
  systems=("${kept[@]}")
}

install_systems() {
  [ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems and creates network namespaces"
  need_packages acl curl jq gcc libc6-dev fuse3 iproute2 iputils-ping procps git rsync python3
  need_fuse
  ! is_selected moosefs || need_servers moosefs-master moosefs-chunkserver moosefs-client
  ! is_selected cephfs || need_cephfs
  ! is_selected glusterfs || need_glusterfs
  ! is_selected seaweedfs || need_seaweedfs
  ! is_selected local || need_passthrough
  ! is_selected dfs || build_optimised
  bin=$(realpath -m "$bin")
  ! is_selected dfs || [ -x "$bin/dfs-fuse" ] || die "$bin has no dfs-fuse: DFS_BIN must name the directory of the programs"
}

# Puts the programs of the library's rows where their user can reach them.
install_libraries() {
  local example=$bin/examples/timed_io
  if is_selected cephfs; then
    need_packages libcephfs-dev
    gcc -O2 -Wall -D_GNU_SOURCE -D_FILE_OFFSET_BITS=64 -o "$out/timed_io_cephfs" "$bench/timed_io_cephfs.c" -lcephfs
  fi
  is_selected dfs || return 0
  if [ -z "${DFS_BIN:-}" ]; then
    (cd "$root" && cargo build --release --quiet --locked -p dfs-client --example timed_io)
    example=$root/target/release/examples/timed_io
  fi
  [ -x "$example" ] || die "$example is missing: build it with \`cargo build --example timed_io\`, or leave the library out of ROWS"
  install -m 755 "$example" "$out"
}

# measure_all COMMAND...: runs the command on a new cluster for each round, delay and system. A failure does not stop the others.
measure_all() {
  local round delay ms system result began
  for round in $(seq "${ROUNDS:-1}"); do
    for delay in "${delays[@]}"; do
      for system in "${systems[@]}"; do
        # Local FUSE has no network.
        [[ $system != local || $delay = "${delays[-1]}" ]] || continue
        [ "$system" = local ] && ms=0 || ms=$delay
        # rsync needs a second mount.
        [ "$mode" = run ] || MOUNTS=$([[ $system =~ moosefs|cephfs ]] && echo 2 || echo 1)
        say "$system, $ms ms of delay, round $round"
        result=$out/$system.$delay.$round began=$SECONDS
        PRODUCTION=1 MOUNTS=${MOUNTS:-1} DFS_BIN=$bin "$bench/measure.sh" "$system" "$ms" "$result" "$@" ||
          failures+=("$system with $ms ms")
        # Small files stay until the end: ext4 creates files slowly where many were deleted.
        find "$result.d" -xdev -type f -size +1M -delete || true
        echo "$((SECONDS - began)) s in all"
      done
    done
  done
}

if [ "$mode" = run ]; then default_systems=dfs default_delays=1; else default_systems=$all_systems default_delays="1 0"; fi
read -ra systems <<<"${SYSTEMS:-$default_systems}"
check_words system "$all_systems" "${systems[@]}"
select_delays "$default_delays"
if [ "$mode" = run ]; then
  install_systems
  make_scratch bench
  measure_all "${@:2}"
  [ ${#failures[@]} = 0 ] || die "failed: ${failures[*]}"
  exit
fi

select_rows
RUN=$(date -u +%FT%TZ)
export RUN MEASURED=''
if [ "$mode" = rows ]; then
  say "seed $SEED"
  install_systems
  make_scratch bench
  export INPUTS=$out/inputs MEASURED=${systems[*]}
  [[ -n ${ROWS:-} && $ROWS != *library* ]] || install_libraries
  [ -z "${THREADS:-}" ] || export DFS_PROFILE_DIR=$out/profiles
  mkdir -p "${SAMPLES%/*}" "$out/profiles"
  touch "$SAMPLES"
  "${rows[@]}" generate
  GATEWAY=1 PROGRAMS=$out measure_all "${rows[@]}" measure
fi
[ -e "$SAMPLES" ] || die "$SAMPLES is missing: no run had this SEED and SCALE"
table=$root/target/bench/performance.md
{
  if [ "$mode" = report ]; then cat "$SAMPLES.runs"; else describe_run "\`SEED=$SEED\` at $RUN" | tee -a "$SAMPLES.runs"; fi
  for failure in "${failures[@]}"; do echo "- **FAILED: $failure.**"; done
  "${rows[@]}" report
} >"$table"
say "$table"
cat "$table"
[ ${#failures[@]} = 0 ] || die "failed, with the reasons above: ${failures[*]}"
