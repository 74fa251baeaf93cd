#!/usr/bin/env bash
# Installs what the tests need and runs them. As root, with /dev/fuse, /dev/net/tun, loop devices, network namespaces and a cgroup hierarchy.
# Usage: scripts/test.sh          the short run: the core crates' tests, 20 simulator seeds, and 25 tests of real clusters, most with faults
#        scripts/test.sh rest     checks and lints; the other Rust tests; 180 more seeds; the POSIX suites, databases, the gateway, the
#                                 CSI driver and compatibility
#        scripts/test.sh system   packages and the manual on machines that boot systemd, the file browser, and load
#        scripts/test.sh long     the Rust tests that take a minute or more each; a part of scripts/test-long.sh
#        scripts/test.sh quick    for each commit: formatting, linters, layers, the product crates' tests and 50 simulator seeds
#        scripts/test.sh quick X  the same checks, and the Rust tests of the crate or test program X, or else those with X in their name
# .ci/run runs the first three. scripts/test-long.sh has the runs that do not fit into CI.
. "$(dirname "$0")/lib.sh"
cd "$root"
[[ $* =~ ^(|rest|system|long|quick|quick\ [[:alnum:]_:-]+)$ ]] || die "usage: scripts/test.sh [rest | system | long | quick [CRATE | NAME]]"
[ "$(id -u)" = 0 ] || die "run as root: the tests mount file systems"
need_fuse
need_packages gcc libc6-dev
begin=$(now_ms)
# Prints the time that all processors of the machine have been busy.
busy_s() { awk -v hz="$(getconf CLK_TCK)" '$1 == "cpu" { print int(($2 + $3 + $4 + $7 + $8) / hz) }' /proc/stat; }
busy_before=$(busy_s)
took() { say "$1: $((($(now_ms) - begin) / 1000)) s and $(($(busy_s) - busy_before)) processor seconds since the start"; }
PATH=$PATH:$tools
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
  (SECONDS=0; trap 'exit 143' TERM HUP INT; trap "echo \$? \$SECONDS >'$said/$1.code'" EXIT; renice -n 10 $BASHPID >/dev/null; "${@:2}") >"$said/$1" 2>&1 &
  set +m
  beside[$1]=$!
}
# What has no time limit, and nothing waits for, takes the processor only when nobody else wants it.
idly() { chrt --idle --pid 0 $BASHPID; "$@"; }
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
mounted() { scripts/posix.sh && scripts/databases.sh 6; }
examples() { test_cargo test --profile dev --workspace --locked --quiet --doc; }
# rust_tests PROFILE [NEXTEST OPTION...]: from the lists that were made before, so that it does not wait for cargo's lock.
rust_tests() { cargo nextest run --profile "$1" --cargo-metadata "$said/packages.json" --binaries-metadata "$said/programs.json" "${@:2}"; }
# With the programs of the tests. scripts/test-install.sh builds them, as a user does.
quickstart() {
  local dir code=0
  dir=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-quickstart.XXXXXX")
  env -u DFS_TEST_SMALL_SEGMENTS scripts/quickstart.sh "$dir" || code=$?
  "$bin/dfs" dev down --dir "$dir/cluster"
  rm -rf --one-file-system "$dir"
  return $code
}
hear_of_all() { for name in "${!beside[@]}"; do hear_of "$name"; done; }
browser_tests=(tests/gateway/test_{browser*,status_page*}.py)
browser_tests=("${browser_tests[@]##*/}")

quick_tests() {
  local filter='default() & (not package(dfs-tests) | binary(faults) & test(/^sim::/))'
  if [ $# = 1 ]; then
    filter="test($1)"
    if jq -e --arg name "$1" '.packages | any(.name == $name and .source == null)' "$said/packages.json" >/dev/null; then
      filter="package($1)"
    elif jq -e --arg name "$1" '."rust-binaries" | any(."binary-name" == $name)' "$said/programs.json" >/dev/null; then
      filter="binary($1)"
    fi
  fi
  beside quick-checks scripts/check.sh quick
  stage tests rust_tests default --ignore-default-filter --filterset "$filter"
  hear_of_all
}

rest_checks() {
  stage quick-checks scripts/check.sh quick
  stage units scripts/check-units.sh
  stage links scripts/test-manual.sh check
  stage dependencies scripts/check-dependencies.sh
  stage gateway-clients scripts/test-gateway.sh prepare
  stage csi-client scripts/test-csi.sh prepare
}

# The crates that the short run leaves out. The tests' own crate has only its unit tests and tests/short.txt in it.
outer_crates='^dfs-(gateway|csi|thumbnail|tests)$'
short_list() { grep -v '^#' tests/short.txt; }
# programs JQ_CONDITION: prints the directory and the path of each test program that the short run has built.
programs() {
  jq -r "select(.profile.test and ($1))"' | (.manifest_path | rtrimstr("/Cargo.toml")) + "\t" + .executable' "$said/built.json"
}
# Other tests than these are left to nextest, whose installation can take longer than this run.
short_build() {
  local targets
  mapfile -t targets < <(cargo metadata --no-deps --locked --format-version 1 | jq -r --arg outer "$outer_crates" '.packages[] |
    select(.name | test($outer) | not) | .targets[] | select(.kind[0] == "bin" or .kind[0] == "test") | "--\(.kind[0])=\(.name)"'
    short_list | sed 's/^/--test=/; s/ .*//' | uniq)
  # The gateway stays selected and still depends on the excluded crate, so dependencies keep the features of the whole workspace.
  test_cargo test --profile dev --no-run --locked --workspace --exclude dfs-thumbnail --lib "${targets[@]}" \
    --message-format json-render-diagnostics >"$said/built.json"
}
# Tests have their own timeouts. --foreground lets an interrupt reach them.
backstop=(timeout --foreground --verbose --kill-after 10 960)
unit_tests() {
  local list dir program code=0
  list=$(programs '(.manifest_path | endswith("/tests/Cargo.toml") | not) or .target.kind[0] == "lib"')
  [[ $list == */core_flows-* && $list == */dfs_client-* ]] || die "the build lacks the core crates' tests"
  while IFS=$'\t' read -r dir program; do
    echo "${program##*/}"
    # One needs promtool, and the other takes minutes.
    env -C "$dir" "${backstop[@]}" "$program" --quiet --skip admin::exposition:: --skip synced_state_survives_a_crash_at_every_operation </dev/null || code=1
  done <<<"$list"
  return $code
}
# cluster_test PROGRAM NAME: in a process of its own, because starting a program flushes the files that other threads have open on mounts.
cluster_test() {
  local log=$said/$1.$2 began=$SECONDS dir program
  IFS=$'\t' read -r dir program < <(programs ".target.name == \"$1\"")
  # A name that matches no test passes none.
  if env -C "$dir" "${backstop[@]}" "$program" --exact "$2" </dev/null >"$log" 2>&1 && grep -q '^test result: ok. 1 passed' "$log"; then
    touch "$log.passed"
    echo "ok $2 ($((SECONDS - began)) s)"
  else
    cat "$log"
    echo "FAILED $2"
  fi
}
cluster_tests() (
  local program name
  # Tests with the same ID share clusters.
  export NEXTEST_RUN_ID=$$
  while read -r program name; do
    while [ "$(jobs -rp | wc -l)" -ge 4 ]; do wait -n; done
    cluster_test "$program" "$name" &
  done < <(short_list)
  wait
  [ "$(find "$said" -name '*.passed' | wc -l)" = "$(short_list | wc -l)" ]
)

short_tests() {
  beside unit-tests unit_tests
  stage real-clusters cluster_tests
  # The Rust tests have the first 50 seeds.
  stage simulator "$bin/simulate" --seed 51 --seeds 20
  hear_of_all
  say "left out"
  echo "scripts/test.sh rest      lints, most tests with real processes, more seeds, the POSIX suites, databases, the gateway, the CSI driver"
  echo "scripts/test.sh system    packages and the manual under systemd, and the file browser"
  echo "scripts/test-long.sh      the long runs before a release"
}

rest_tests() {
  local short
  short=$(short_list | awk '{ printf " | binary(=%s) & test(=%s)", $1, $2 }')
  short="not package(/$outer_crates/) | package(dfs-tests) & kind(lib) & not test(/^admin::exposition::/)$short"
  stage timed-tests rust_tests timed
  stage fault-matrix rust_tests matrix
  beside examples-in-docs examples
  beside posix-and-databases mounted
  stage tests rust_tests default --filterset "not ($short)"
  beside lints idly scripts/check.sh lints
  beside simulator idly "$bin/simulate" --seed 71 --seeds 130
  stage oldest-glibc scripts/check-portable.sh --symbols "$bin"/dfs{,-master,-chunkserver,-fuse,-gateway,-csi}
  beside reference scripts/reference.sh --check
  beside quickstart quickstart
  beside compatibility scripts/test-compat.sh
  beside csi scripts/test-csi.sh
  # pytest runs one test at a time, so the S3 tests get the second processor.
  beside s3 scripts/test-gateway.sh "$root"/tests/gateway/test_s3*.py
  stage gateway scripts/test-gateway.sh "${browser_tests[@]/#/--ignore=}" --ignore-glob='test_s3*.py'
  hear_of_all
}

system_tests() {
  # What was built is packed; a release build would take longer than the rest of it.
  beside packages scripts/test-systemd.sh prepare
  beside browser scripts/test-gateway.sh "${browser_tests[@]}"
  stage manual scripts/test-manual.sh
  hear_of_all
  # Runs alone: it asserts that the link limits a stream, and not the processors.
  stage long-link rust_tests long-link
  # Runs alone: it asserts how soon a killed client is back.
  stage machines scripts/test-systemd.sh five
  # Runs alone: other load would move the bottlenecks that it sets up.
  stage load-adaptive-replication scripts/test-load.sh
}

long_tests() {
  local elsewhere='default() | test(/::(timed|long_link)_/) | binary(faults) & test(/^matrix::/)'
  stage long-tests rust_tests default --ignore-default-filter --filterset "not ($elsewhere)"
}

if [ $# = 0 ]; then
  need_packages fuse3 acl attr git jq procps util-linux e2fsprogs iproute2 python3
  say "building dfs and its tests"
  short_build
  build_test_programs "${daemons[@]}" --bin simulate
  took build
else
  # Installations mostly wait for the network, so they and the checks that need no build run beside it.
  beside build test_cargo build --quiet --locked --workspace --bins --tests
  need_packages fuse3 chromium firefox-esr fonts-dejavu-core acl attr curl git jq procps util-linux e2fsprogs xfsprogs btrfs-progs iproute2 nftables fio dbench stress-ng python3 libcap2-bin sqlite3 restic borgbackup rsync
  need_promtool
  scripts/delay.sh --prepare
  command -v cargo-nextest >/dev/null || need_built_tool cargo-nextest
  [ "$1" != rest ] || rest_checks
  hear_of build
  [ "${failures[*]: -1}" != build ] || die "failed: ${failures[*]}"
  build_for_tests
  cargo metadata --locked --format-version 1 >"$said/packages.json"
  test_cargo nextest list --cargo-profile dev --workspace --bins --tests --locked --cargo-quiet --list-type binaries-only \
    --message-format json >"$said/programs.json"
fi
"${1:-short}_tests" "${@:2}"
[ ${#failures[@]} = 0 ] || die "failed: ${failures[*]}"
say "all passed"
