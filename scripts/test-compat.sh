#!/usr/bin/env bash
# Checks that the stored data of every release in tests/fixtures opens, and that the commands of 0.5.0 work. Needs root and /dev/fuse.
# See docs/reference/compatibility.md.
# Usage: scripts/test-compat.sh [upgrade | refusal]
#   `upgrade` instead builds the release in packaging/previous, and upgrades a running cluster of it under load.
#   `refusal` builds 0.4.0, and checks that its daemons are refused.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
[[ $* =~ ^(|upgrade|refusal)$ ]] || die "usage: scripts/test-compat.sh [upgrade | refusal]"
need_fuse
[ -n "${DFS_BIN:-}" ] || build_for_tests
DFS_BIN=$(realpath "$bin")
steps=$root/scripts/compat

test_upgrade() {
  local version commit old scenario
  read -r version commit < <(grep -v '^#' "$root/packaging/previous")
  old=$("$steps/build-release.sh" "$commit" dfs dfs-master dfs-chunkserver dfs-fuse dfs-gateway)
  for scenario in rolling restart; do
    say "upgrade from $version: $scenario"
    "$steps/upgrade.sh" $scenario "$old"
  done
}

test_refusal() {
  local old role
  old=$("$steps/build-release.sh" a96de744 dfs dfs-master dfs-chunkserver dfs-fuse)
  for role in client chunkserver master; do
    say "a $role of 0.4.0"
    "$steps/refusal.sh" $role "$old"
  done
}

test_fixtures() {
  local release
  for release in "$root"/tests/fixtures/[0-9]*; do
    say "cluster directory of ${release##*/}"
    "$steps/data.sh" check "$release"
  done
  say "cluster directory of 0.2.0, grown to three masters"
  "$steps/data.sh" grow "$root/tests/fixtures/0.2.0"
  say "stale replicas of 0.4.0"
  "$steps/stale-replicas.sh" check
  say "commands of 0.5.0"
  "$steps/commands.sh" check "$root/tests/fixtures/0.5.0"
}

"test_${1:-fixtures}"
