#!/usr/bin/env bash
# Runs the tests that do not fit into CI. Run it before a release, and after changing replication, the store, groups of masters or the mount.
# Needs the same machine as scripts/test.sh.
# Usage: scripts/test-long.sh            runs the parts that have not passed with this code, so a stopped run continues
#        scripts/test-long.sh PART...    runs these parts; --list prints their names
# Each part's commit, seed and result go to docs/evidence/reliability/long.jsonl. `scripts/reliability.sh --render` publishes them.
# Each run tries new seeds, and SEED repeats those of an earlier one.
# A part that has failed gets the same seed again, until it passes.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"
parts=(scenarios simulator scale conversions btrfs protected mutations differential histories histories_6_1 caches writebehind upgrades mirrors kernels release
  stress databases applications restarts limits gateway kubernetes reexports encryption systemd install rustdoc)

long_tests() { test_cargo test --profile dev --workspace --locked --quiet "$@"; }

part_scenarios() { scripts/test.sh long; }
part_simulator() {
  local simulate=("$bin/simulate" --keep-going --seed "$seed")
  "${simulate[@]}" --seeds 1950
  "${simulate[@]}" --seeds 200 --degraded true
  "${simulate[@]}" --seeds 400 --coding true
  "${simulate[@]}" --seeds 200 --restore-metadata
  "${simulate[@]}" --seeds 200 --races
  "${simulate[@]}" --seeds 200 --stall
  "${simulate[@]}" --seeds 20 --crowd 6,6,16,40
}
part_scale() { PROFILE=dev scripts/bench-scale.sh --servers 300 --clients 300 --files 100000 --seconds 3; }
part_conversions() {
  for fs in ext4 xfs; do scripts/delay.sh 1 "$bin/powercut" --conversions --spread each --fs $fs --cuts 12; done
}
part_btrfs() {
  need_packages btrfs-progs
  DFS_TEST_BTRFS=1 long_tests --test faults -- --include-ignored --test-threads 2 full_disks:: on_btrfs
  scripts/delay.sh 1 "$bin/powercut" --spread each --fs btrfs --cuts 24 --seed "$seed"
}
part_protected() {
  mapfile -t rows < <("$bin/matrix" --list | awk '/^(protected|failover)-/ { print "--row=" $1 }')
  "$bin/matrix" "${rows[@]}"
}
part_mutations() { scripts/planted.sh --few; }
part_differential() {
  long_tests --test clients -- --ignored --test-threads 2 differential::
  long_tests --test clients -- --ignored directories::
}
# check_histories SECONDS [COMMAND...]: runs each of the checker's five tests for that long, through the command if there is one.
check_histories() {
  local program
  program=$(long_tests --test histories --no-run --message-format=json-render-diagnostics | jq -ers '.[] | select(.target.kind == ["test"]) | .executable')
  "${@:2}" env DFS_BIN="$bin" DFS_HISTORY_SEED="$seed" DFS_HISTORY_SECONDS="${DFS_HISTORY_SECONDS:-$1}" \
    "$program" --nocapture --test-threads 1 pairs::every_call streams::
}
part_histories() { check_histories 720; }
# A busy guest's clock runs several times slower than the real one.
part_histories_6_1() { check_histories 180 env VM_KERNEL=6.1 VM_LIMIT=21600 scripts/kernel/vm.sh; }
part_caches() {
  DFS_CACHE_FILES=1000000 long_tests --test production -- --ignored --nocapture many_files::
  "$bin/differential" --disk-caches --files --seed 3 --steps 6000
  "$bin/differential" --disk-caches --data --seed 6 --steps 800
}
part_writebehind() {
  MOUNT_OPTIONS=writebehind scripts/posix.sh
  # Two mounts contend for the same directories. One mount keeps its grants.
  "$bin/differential" --writebehind --steps 15000
  "$bin/differential" --writebehind --steps 15000 --mounts 1
  "$bin/differential" --writebehind --files --seed 2 --steps 2000
  "$bin/differential" --writebehind --data --defaults --steps 800
}
part_upgrades() {
  scripts/test-compat.sh upgrade
  scripts/test-compat.sh refusal
}
part_mirrors() { long_tests --test protection -- --ignored --test-threads 2 mirror::; }
part_kernels() { scripts/test-kernel.sh; }
part_release() {
  scripts/release.sh
  scripts/test-release.sh
}
part_stress() { scripts/stress.sh; }
part_databases() { MASTERS=3 scripts/databases.sh 6; }
part_applications() { scripts/test-applications.sh --seed "$seed" --minutes 60; }
part_restarts() { DFS_RESTARTS=200 long_tests --test faults -- --test-threads 1 restart::load; }
part_limits() {
  long_tests --test faults -- --ignored --nocapture --test-threads 1 restart::limits::
  for distinct in 1 200000; do
    DFS_OPEN_FILES=1048576 DFS_DISTINCT_FILES=$distinct long_tests --test faults -- --nocapture many_open_files_stay_open
  done
}
part_gateway() {
  scripts/test-gateway.sh long_webhdfs.py
  scripts/test-gateway.sh long_uploads.py
  scripts/test-gateway.sh long_spark.py
}
part_kubernetes() { scripts/test-kubernetes.sh; }
part_reexports() {
  scripts/test-samba.sh
  scripts/test-nfs.sh
}
part_encryption() { scripts/test-encryption.sh; }
part_systemd() { scripts/test-systemd.sh; }
part_install() { scripts/test-install.sh; }
part_rustdoc() { scripts/check.sh docs; }

if [ "$*" = --list ]; then echo "${parts[*]}"; exit; fi
for part in "$@"; do [[ " ${parts[*]} " == *" $part "* ]] || die "there is no part $part: choose among ${parts[*]}"; done
[ "$(id -u)" = 0 ] || die "run as root: the tests mount filesystems"
need_packages acl attr e2fsprogs fuse3 jq python3 rsync
records=docs/evidence/reliability/long.jsonl
commit=$(last_change . :!docs ':!*.md')
given_seed=${SEED:-} new_seed=$((SRANDOM + 1000))
# The scripts above have seeds of their own.
unset SEED
touch $records

has_passed() {
  [[ $commit != *+ ]] &&
    jq -se --arg part "$1" --arg commit "$commit" 'any(.commit == $commit and .figures.part == $part and .figures.passed)' $records >/dev/null
}

# record PART PASSED SECONDS: replaces the part's record. Parts may run side by side.
record() (
  exec 9<"${records%/*}"
  flock 9
  jq -c --arg part "$1" 'select(.figures.part != $part)' $records >$records.new
  jq -nc --arg part "$1" --argjson passed "$2" --argjson seconds "$3" --argjson seed "$seed" --arg date "$(date -u +%F)" --arg commit "$commit" \
    '{tool: "long", $date, $commit, command: "scripts/test-long.sh \($part)", figures: {$part, $seed, $seconds, $passed}}' >>$records.new
  mv $records.new $records
)

chosen=("$@") failed=()
if [ $# = 0 ]; then
  for part in "${parts[@]}"; do has_passed "$part" || chosen+=("$part"); done
fi
build_for_tests
# A build during the run must not replace the programs under test.
bin=$(mktemp -d "$root/target/long.XXXXXX")
trap 'rm -rf "$bin"' EXIT
chmod 755 "$bin"
find "$DFS_BIN" -maxdepth 1 -type f -exec ln -t "$bin" {} +
DFS_BIN=$bin
for part in "${chosen[@]}"; do
  seed=${given_seed:-$(jq -r --arg part "$part" '.figures | select(.part == $part and (.passed | not)).seed' $records)}
  seed=${seed:-$new_seed}
  say "$part, with seed $seed"
  began=$SECONDS passed=true
  # In a condition, the shell would ignore the failures of the part's commands.
  set +e
  (set -e; "part_$part")
  code=$?
  set -e
  [ $code = 0 ] || { passed=false; failed+=("$part"); }
  record "$part" $passed $((SECONDS - began))
done
[ ${#failed[@]} = 0 ] || die "failed: ${failed[*]}"
say "all passed"
