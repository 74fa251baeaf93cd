#!/usr/bin/env bash
# Runs the mounted tests of scripts/kernel/tests.txt and the POSIX suites under Debian's Linux 5.10 and 6.1, in qemu. Needs root.
# Usage: scripts/test-kernel.sh [MODULE [FILTER...]]     With arguments, runs that line instead of the list, and no POSIX suite.
# VM_KERNEL selects one of the kernels.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
cd "$root"
need_packages acl attr e2fsprogs fuse3 git jq libcap2-bin procps python3 xfsprogs
[ -n "${DFS_BIN:-}" ] || build_for_tests

list=${*:-$(sed -E '/^(#|$)/d' scripts/kernel/tests.txt)}
runs=()
while read -r module filters; do
  file=$(compgen -G "tests/tests/*/$module.rs") || die "there is no test module $module"
  program=$(test_cargo test --profile dev --workspace --locked --quiet --no-run --message-format=json-render-diagnostics \
    --test "$(basename "${file%/*}")" | jq -ers '.[] | select(.target.kind == ["test"]) | .executable')
  read -ra words <<<"$filters"
  tests=$("$program" --list --format terse "${words[@]}" | sed -n "s/^\($module::.*\): test$/\1/p")
  # A renamed test must not drop out silently.
  all=$("$program" --list | grep "^$module::")
  for filter in "${words[@]}"; do
    [[ $all = *"${filter#--skip=}"* ]] || die "no test of $module matches $filter"
  done
  runs+=("$program" "${tests//$'\n'/ }")
done <<<"$list"

[ $# -gt 0 ] || { need_tool pjdfstest; need_tool fsx; scripts/delay.sh --prepare; }

# in_guest NUMBER COMMAND...
in_guest() { VM_KERNEL=$kernel VM_LIMIT=3000 scripts/kernel/vm.sh env DFS_BIN="$(realpath "$bin")" "${@:2}" | sed -u "s/^/[$kernel $1] /"; }

code=0
for kernel in ${VM_KERNEL:-5.10 6.1}; do
  # A guest has one processor, so two guests take the lines in turn.
  guests=()
  for guest in 0 1; do
    share=()
    for ((at = 2 * guest; at < ${#runs[@]}; at += 4)); do share+=("${runs[@]:at:2}"); done
    [ ${#share[@]} -gt 0 ] || continue
    in_guest $guest scripts/kernel/run-tests.sh "${share[@]}" &
    guests+=($!)
  done
  for guest in "${guests[@]}"; do wait "$guest" || code=1; done
  [ $# -gt 0 ] || in_guest posix scripts/posix.sh 1000 || code=1
done
exit "$code"
