#!/usr/bin/env bash
# Runs the mounted tests of scripts/kernel/tests.txt under the oldest supported kernel, Debian 12's Linux 6.1, in qemu. Needs root.
# Usage: scripts/test-kernel.sh [PROGRAM [FILTER...]]     With arguments, runs that line instead of the list.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
cd "$root"
need_packages acl attr e2fsprogs fuse3 git jq libcap2-bin procps python3 xfsprogs
[ -n "${DFS_BIN:-}" ] || build_for_tests

list=${*:-$(sed -E '/^(#|$)/d' scripts/kernel/tests.txt)}
mapfile -t targets < <(awk '{ print "--test=" $1 }' <<<"$list" | sort -u)
built=$(cargo test --workspace --locked --quiet --no-run --message-format=json-render-diagnostics "${targets[@]}")
runs=()
while read -r name filters; do
  program=$(jq -ers --arg name "$name" '.[] | select(.target.name == $name and .target.kind == ["test"]) | .executable' <<<"$built")
  # A renamed test must not drop out silently.
  tests=$("$program" --list)
  for filter in $filters; do
    [[ $tests = *"${filter#--skip=}"* ]] || die "no test of $name matches $filter"
  done
  runs+=("$program" "$filters")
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
