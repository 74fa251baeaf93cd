#!/usr/bin/env bash
# Checks that the stored data and the commands of every release in tests/fixtures still work. Needs root and /dev/fuse.
# See docs/reference/compatibility.md.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
need_fuse
[ -n "${DFS_BIN:-}" ] || build_for_tests
DFS_BIN=$(realpath "$bin")
releases=("$root"/tests/fixtures/[0-9]*)
for release in "${releases[@]}"; do
  say "cluster directory of ${release##*/}"
  "$root/scripts/compat/data.sh" check "$release"
done
say "cluster directory of 0.2.0, grown to three masters"
"$root/scripts/compat/data.sh" grow "$root/tests/fixtures/0.2.0"
say "commands of all releases"
"$root/scripts/compat/commands.sh" check "${releases[@]}"
