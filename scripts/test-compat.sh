#!/usr/bin/env bash
# Checks that the stored data and the commands of release 0.2.0 still work. Needs root and /dev/fuse.
# See docs/reference/compatibility.md.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
need_fuse
[ -n "${DFS_BIN:-}" ] || build_for_tests
DFS_BIN=$(realpath "$bin")
say "cluster directory of 0.2.0"
"$root/scripts/compat/data.sh" check "$root/tests/fixtures/0.2.0"
say "cluster directory of 0.2.0, grown to three masters"
"$root/scripts/compat/data.sh" grow "$root/tests/fixtures/0.2.0"
say "commands of 0.2.0"
"$root/scripts/compat/commands.sh" check "$root/tests/fixtures/0.2.0"
