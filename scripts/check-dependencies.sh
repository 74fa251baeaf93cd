#!/usr/bin/env bash
# The rules of deny.toml for what dfs is built with.
. "$(dirname "$0")/lib.sh"
cd "$root"
need_built_tool cargo-deny
"$tools/cargo-deny" --log-level error check bans licenses sources
timeout 60 "$tools/cargo-deny" --log-level error fetch db || say "cannot download the RustSec database"
if compgen -G "${CARGO_HOME:-$HOME/.cargo}/advisory-dbs/advisory-db-*/crates" >/dev/null; then
  "$tools/cargo-deny" --log-level error --offline check advisories
else
  say "ADVISORIES WERE NOT CHECKED: this machine has no earlier download of the RustSec database either"
fi
