#!/usr/bin/env bash
# Measures three masters with TLS under thousands of simulated chunk servers and clients, on loopback.
# The method is in docs/bench/scale.md.
#
# Usage: scripts/bench-scale.sh [--servers N] [--clients N] [--files N] [--single] [--phases LIST] [--seconds S]
# PROFILE names the Cargo profile (default: release). KEEP=1 keeps the masters' directories and logs.
# DFS_BIN names the directory of the programs to measure, and SCALE_BIN a load generator that is already built.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
need_packages curl bsdutils
profile=${PROFILE:-release}
built=$root/target/${profile/#dev/debug}
if [[ -z ${DFS_BIN:-} || -z ${SCALE_BIN:-} ]]; then
  say "building dfs"
  (cd "$root" && cargo build --quiet --locked --target-dir target --profile "$profile" -p dfs-master -p dfs-cli --bins --example scale)
fi
work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-scale.XXXXXX")
finish() {
  local code=$?
  [ -z "${group:-}" ] || kill -KILL -- "-$group" 2>/dev/null || true
  [ $code = 0 ] || tail -n 15 "$work"/*.log 2>/dev/null || true
  if [ -n "${KEEP:-}" ]; then echo "kept $work"; else rm -rf "$work"; fi
}
trap finish EXIT
# The generator and its masters get a process group of their own.
set -m
"${SCALE_BIN:-$built/examples/scale}" --bin "${DFS_BIN:-$built}" --dir "$work" "$@" </dev/null &
group=$!
set +m
wait "$group"
