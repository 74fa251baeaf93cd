#!/usr/bin/env bash
# The rules of deny.toml for what dfs is built with.
. "$(dirname "$0")/lib.sh"
cd "$root"
need_built_tool cargo-deny
"$tools/cargo-deny" --log-level error check bans licenses sources
# `scripts/check-dependencies.sh --fetch` downloads the RustSec database. Without it, an earlier download is used.
if [ "${1:-}" = --fetch ]; then
  "$tools/cargo-deny" --log-level error check advisories
elif compgen -G "${CARGO_HOME:-$HOME/.cargo}/advisory-dbs/advisory-db-*" >/dev/null; then
  "$tools/cargo-deny" --log-level error check --disable-fetch advisories
else
  say "ADVISORIES WERE NOT CHECKED: this machine has no RustSec database; run scripts/check-dependencies.sh --fetch"
fi
