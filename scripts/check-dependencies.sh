#!/usr/bin/env bash
# The rules of deny.toml for what dfs is built with.
. "$(dirname "$0")/lib.sh"
cd "$root"
need_built_tool cargo-deny
"$tools/cargo-deny" --log-level error check bans licenses sources
