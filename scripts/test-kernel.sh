#!/usr/bin/env bash
# Runs the mounted tests of scripts/kernel/tests.txt under the oldest supported kernel, Debian 12's Linux 6.1, in qemu. Needs root.
# Usage: scripts/test-kernel.sh [MODULE [FILTER...]]     With arguments, runs that line instead of the list.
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

# A guest has one processor, so two guests take the lines in turn.
guests=()
for guest in 0 1; do
  share=()
  for ((at = 2 * guest; at < ${#runs[@]}; at += 4)); do share+=("${runs[@]:at:2}"); done
  [ ${#share[@]} -gt 0 ] || continue
  (scripts/kernel/vm.sh env DFS_BIN="$(realpath "$bin")" scripts/kernel/run-tests.sh "${share[@]}" | sed -u "s/^/[$guest] /") &
  guests+=($!)
done
code=0
for guest in "${guests[@]}"; do wait "$guest" || code=1; done
exit "$code"
