#!/usr/bin/env bash
# Implements `bench.sh production`, `sharing` and `run`, whose header describes the variables.
# Usage: production.sh [COMMAND...]     With a command, runs that instead of the everyday workloads, and prints no tables.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
# shellcheck source=scripts/bench/selection.sh
. "$root/scripts/bench/selection.sh"
# shellcheck source=scripts/bench/scratch.sh
. "$root/scripts/bench/scratch.sh"
set -o pipefail
bench=$root/scripts/bench
all_systems="dfs dfs-writebehind dfs-plain moosefs"
all_workloads="untar rsync clone status write read sqlite rm pip import reimport"
# Debian's interpreter finds Debian's pip.
python=(/usr/bin/python3 -B)

# measure_all COMMAND...: runs the command on a new cluster for each round, delay and system.
measure_all() {
  local round delay system
  for round in $(seq "${ROUNDS:-1}"); do
    for delay in "${delays[@]}"; do
      for system in "${systems[@]}"; do
        say "$system, $delay ms of delay, round $round"
        sync --file-system "$out"
        PRODUCTION=1 DFS_BIN=$bin "$bench/measure.sh" "$system" "$delay" "$out/$system.$delay.$round" "$@"
      done
    done
  done
}

# Fails before anything is measured.
check_writebehind() {
  local refusal
  refusal=$("$bin/dfs-fuse" --print-config --master 127.0.0.1 -o writebehind "$out" 2>&1) ||
    die "$bin/dfs-fuse refuses -o writebehind; use a newer build, or SYSTEMS=\"dfs moosefs\". It said: $refusal"
}

if [ $# = 0 ]; then default_systems=$all_systems default_delays="1 0"; else default_systems=dfs default_delays=1; fi
read -ra systems <<<"${SYSTEMS:-$default_systems}"
read -ra workloads <<<"${WORKLOADS:-$all_workloads}"
check_words system "$all_systems" "${systems[@]}"
check_words workload "$all_workloads" "${workloads[@]}"
select_delays "$default_delays"
[[ ${SCALE:-100} =~ ^[1-9][0-9]{0,3}$ ]] || die "SCALE must be a percentage from 1 to 9999, not \"$SCALE\""
[ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems and creates network namespaces"

need_packages acl jq gcc libc6-dev fuse3 iproute2 iputils-ping procps git rsync python3 python3-pip
! is_selected moosefs || need_packages moosefs-master moosefs-chunkserver moosefs-client
need_fuse
build_optimised
bin=$(realpath "$bin")
[ -x "$bin/dfs-fuse" ] || die "$bin has no dfs-fuse: DFS_BIN must name the directory of the programs"
make_scratch production
! is_selected dfs-writebehind || check_writebehind
if [ $# -gt 0 ]; then
  measure_all "$@"
  exit
fi

"${python[@]}" "$bench/everyday_inputs.py" "$out/inputs" "${SCALE:-100}"
# git refuses to clone another user's repository.
chown -R nobody "$out/inputs"
measure_all "${python[@]}" "$bench/everyday.py" "$out/inputs" "${workloads[@]}"
table=$root/target/bench/production.md
mkdir -p "${table%/*}"
{
  describe_run "a tree of $(jq .entries "$out/inputs/counts.json") entries"
  "${python[@]}" "$bench/everyday_report.py" "$out"
} >"$table"
say "$table"
cat "$table"
