#!/usr/bin/env bash
# Measures three masters with TLS under thousands of simulated chunk servers and clients, on loopback.
# The method is in docs/bench/scale.md.
#
# Usage: scripts/bench-scale.sh [--servers N] [--clients N] [--files N] [--single] [--phases LIST] [--seconds S]
# PROFILE names the Cargo profile (default: release). KEEP=1 keeps the masters' directories and logs.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
need_packages curl procps
profile=${PROFILE:-release}
say "building dfs"
(cd "$root" && cargo build --quiet --locked --target-dir target --profile "$profile" -p dfs-master -p dfs-cli --bins --example scale)
bin=$root/target/${profile/#dev/debug}
work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-scale.XXXXXX")
finish() {
  local code=$?
  pkill -KILL -f -- "--data $work/" || true
  [ $code = 0 ] || tail -n 15 "$work"/*.log 2>/dev/null || true
  if [ -n "${KEEP:-}" ]; then echo "kept $work"; else rm -rf "$work"; fi
}
trap finish EXIT
"$bin/examples/scale" --bin "$bin" --dir "$work" "$@"
