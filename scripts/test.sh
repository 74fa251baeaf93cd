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
PATH=$PATH:$tools
command -v cargo-nextest >/dev/null || need_built_tool cargo-nextest
test_cargo build --quiet --locked --workspace --bins --tests
build_for_tests; took "build done"
# A stage that fails does not keep the later ones from running.
failures=()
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
  (SECONDS=0; trap "echo \$? \$SECONDS >'$said/$1.code'" EXIT; renice -n 10 $BASHPID >/dev/null; "${@:2}") >"$said/$1" 2>&1 &
  set +m
  beside[$1]=$!
}
# What has no time limit, and nothing waits for, takes the processor only when nobody else wants it.
idly() { chrt --idle --pid 0 $BASHPID; "$@"; }
after() { until [ -s "$said/$1.code" ]; do sleep 1; done; "${@:2}"; }
# ended NAME CODE SECONDS
ended() {
  [ "$2" = 0 ] || failures+=("$1")
  took "$1 $([ "$2" = 0 ] && echo passed || echo FAILED) in $3 s"
}
stage() {
  local began=$SECONDS code=0
  say "$1"
  "${@:2}" || code=$?
  ended "$1" $code $((SECONDS - began))
}
hear_of() {
  local code=killed seconds=?
  [ -s "$said/$1.code" ] || wait "${beside[$1]}" || true
  unset "beside[$1]"
  say "$1"
  cat "$said/$1"
  read -r code seconds <"$said/$1.code" || true
  ended "$1" "$code" "$seconds"
}
# As many at a time as there are processors: one is a single thread. The Rust tests have the first 50 seeds.
simulate() {
  local seeds=${SEEDS:-250} jobs job first next runs=() failed=0
  jobs=$(nproc)
  for job in $(seq 0 $((jobs - 1))); do
    first=$((51 + seeds * job / jobs)) next=$((51 + seeds * (job + 1) / jobs))
    "$bin/simulate" --seed $first --seeds $((next - first)) & runs+=($!)
  done
  for job in "${runs[@]}"; do wait "$job" || failed=1; done
  [ $failed = 0 ] || die "the simulator found violations"
}
mounted() { scripts/posix.sh && scripts/databases.sh 6; }
examples() { test_cargo test --profile dev --workspace --locked --quiet --doc; }
# From the lists that were made before, so that it does not wait for cargo's lock.
rust_tests() { cargo nextest run --cargo-metadata "$said/packages.json" --binaries-metadata "$said/programs.json"; }
# With the programs of the tests. scripts/test-long.sh builds them in a fresh clone, as a user does.
quickstart() {
  dir=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-quickstart.XXXXXX")
  local code=0
  scripts/quickstart.sh "$dir" || code=$?
  "$bin/dfs" dev down --dir "$dir/cluster"
  rm -rf --one-file-system "$dir"
  return $code
}

cargo metadata --locked --format-version 1 >"$said/packages.json"
test_cargo nextest list --cargo-profile dev --workspace --bins --tests --locked --cargo-quiet --list-type binaries-only \
  --message-format json >"$said/programs.json"
stage examples-in-docs examples
beside dependencies idly scripts/check-dependencies.sh
# What was built is packed; a release build would take longer than the rest of it.
beside packages scripts/test-systemd.sh prepare
beside gateway-clients scripts/test-gateway.sh prepare
beside simulated-clusters idly simulate
beside posix-and-databases mounted
# They would hold cargo's lock while the packages need it.
beside lints after packages idly scripts/check.sh
stage tests rust_tests
hear_of packages
hear_of gateway-clients
beside gateway scripts/test-gateway.sh
beside reference scripts/reference.sh --check
beside quickstart quickstart
beside automount scripts/test-automount.sh
beside compatibility scripts/test-compat.sh
stage machines scripts/test-systemd.sh five
stage manual scripts/test-manual.sh
for name in "${!beside[@]}"; do hear_of "$name"; done
# Runs alone: other load would move the bottlenecks that it sets up.
stage load-adaptive-replication scripts/test-load.sh
# Runs alone: emulation needs both processors.
stage oldest-kernel scripts/test-kernel.sh
[ ${#failures[@]} = 0 ] || die "failed: ${failures[*]}"
say "all passed"
