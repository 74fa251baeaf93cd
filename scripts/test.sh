#!/usr/bin/env bash
# Installs what the tests need and runs all of them: the checks, the unit, model and crash tests, seeds of the simulator,
# the mounted and kill tests with real processes, the status page in a browser, power cuts on loop-mounted filesystems, faults in
# network namespaces, the POSIX suites, databases through kills, the gateway, and packages on machines that boot systemd. As root, with
# /dev/fuse, loop devices, network namespaces and a cgroup hierarchy. scripts/test-long.sh has the runs that do not fit into an hour.
. "$(dirname "$0")/lib.sh"
cd "$root"
[ "$(id -u)" = 0 ] || die "run as root: the tests mount file systems"
need_packages fuse3 chromium fonts-dejavu-core acl attr curl git jq procps util-linux e2fsprogs xfsprogs iproute2 nftables fio dbench stress-ng python3 libcap2-bin sqlite3 restic borgbackup
need_fuse
begin=$(now_ms)
took() { say "$1: $((($(now_ms) - begin) / 1000)) s since the start"; }
scripts/check.sh quick; took "quick checks done"
scripts/check-units.sh; took "units done"
build_for_tests; took "build done"
# Most tests wait, for leases and for what times out. What needs the processor runs beside them, gives way to them, and is heard of
# when it is done.
said=$(mktemp -d "${TMPDIR:-/tmp}/dfs-said.XXXXXX")
declare -A beside=()
end_beside() {
  local code=$?
  for group in "${beside[@]}"; do kill -- "-$group" 2>/dev/null || true; done
  wait
  rm -rf "$said"
  exit $code
}
trap end_beside EXIT
beside() {
  say "beginning $1"
  # A process group of its own, so that it can be ended with all that it began.
  set -m
  # The exit code goes to a file: `wait` can lose that of a job that ended long ago, when process IDs wrap around.
  (trap "echo \$? >'$said/$1.code'" EXIT; renice -n 10 $BASHPID >/dev/null; "${@:2}") >"$said/$1" 2>&1 &
  set +m
  beside[$1]=$!
}
# What has no time limit, and nothing waits for, takes the processor only when nobody else wants it.
idly() { chrt --idle --pid 0 $BASHPID; "$@"; }
hear_of() {
  [ -s "$said/$1.code" ] || wait "${beside[$1]}" || true
  unset "beside[$1]"
  say "$1"
  cat "$said/$1"
  [ "$(cat "$said/$1.code")" = 0 ] || die "$1 failed"
  took "$1 done"
}
# As many at a time as there are processors: one is a single thread.
simulate() {
  local seeds=${SEEDS:-300} jobs job first next runs=() failed=0
  jobs=$(nproc)
  for job in $(seq 0 $((jobs - 1))); do
    first=$((1 + seeds * job / jobs)) next=$((1 + seeds * (job + 1) / jobs))
    "$bin/simulate" --seed $first --seeds $((next - first)) & runs+=($!)
  done
  for job in "${runs[@]}"; do wait "$job" || failed=1; done
  [ $failed = 0 ] || die "the simulator found violations"
}
mounted() { scripts/posix.sh && scripts/databases.sh 6; }
# Prints a line of arguments for run_program per job. Programs that start clusters take the longest, so they come first, with a job
# for each module.
test_programs() (
  set -o pipefail
  cargo test --workspace --locked --quiet --no-run --message-format=json-render-diagnostics |
    jq -r 'select(.profile.test? and .executable) | (.manifest_path | rtrimstr("/Cargo.toml")), .executable' |
    paste - - | sort -r | while read -r dir program; do
      if [ "${dir##*/}" = tests ] && [ -e "$dir/tests/$(basename "${program%-*}")/main.rs" ]; then
        "$program" --list --format terse | cut -d: -f1 | sort -u | sed "s|^|$dir $program |"
      else
        echo "$dir $program all"
      fi
    done
)
# run_program DIR PROGRAM MODULE|all. Tests have their own timeouts; this one is a backstop.
run_program() {
  local name=${2##*/}.$3 out=$said/${2##*/}.$3.out code=0 only=()
  [ "$3" = all ] || only=(--exact $("$2" --list --format terse | grep "^$3:" | sed 's/: test$//'))
  (cd "$1" && timeout --kill-after=10 1200 "$2" --quiet "${only[@]}") >"$out" 2>&1 || code=$?
  printf '%s %s\n%s\n' "${name%-*}" "$3" "$(grep '^test result' "$out" || echo "exit $code")"
  [ $code = 0 ] || mv "$out" "$said/failed.$name"
}
export -f run_program
export said
test_programs >"$said/programs"; took "build of the tests done"
cargo test --workspace --locked --quiet --doc; took "examples in docs done"
beside dependencies idly scripts/check-dependencies.sh
# What was built is packed; a release build would take longer than the rest of it.
beside packages scripts/test-systemd.sh prepare
beside gateway-clients scripts/test-gateway.sh prepare
beside simulated-clusters idly simulate
beside posix-and-databases mounted
say "tests"
xargs -P "${LANES:-2}" -n 3 bash -c 'run_program "$@"' - <"$said/programs"
failed=$(compgen -G "$said/failed.*" || true)
for program in $failed; do
  say "${program##*/failed.}"
  cat "$program"
done
[ -z "$failed" ] || die "tests failed"
took "tests done"
hear_of packages
hear_of gateway-clients
beside gateway scripts/test-gateway.sh
beside reference scripts/reference.sh --check
beside automount scripts/test-automount.sh
beside compatibility scripts/test-compat.sh
# The machines leave a processor free, and nothing else needs cargo's lock any more.
beside lints idly scripts/check.sh
beside quickstart idly scripts/test-install.sh quickstart
scripts/test-systemd.sh five; took "machines done"
hear_of gateway
scripts/test-manual.sh; took "manual done"
for name in "${!beside[@]}"; do hear_of "$name"; done
# Runs alone: other load would move the bottlenecks that it sets up.
scripts/test-load.sh; took "load-adaptive replication done"
# Runs alone: emulation needs both processors.
scripts/test-kernel.sh; took "oldest kernel done"
say "all passed"
