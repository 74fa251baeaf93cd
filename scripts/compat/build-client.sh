#!/usr/bin/env bash
# Builds an earlier release's dfs-fuse without optimisation, unless it is in target/compat already. Prints its path.
# Usage: scripts/compat/build-client.sh COMMIT
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
set -o pipefail
[ $# = 1 ] || die "usage: scripts/compat/build-client.sh COMMIT"
commit=$1 cache=$root/target/compat
client=$cache/$commit/dfs-fuse
if [ ! -x "$client" ]; then
  has_release() { git -C "$root" cat-file -e "$commit^{commit}" 2>/dev/null; }
  has_release || git -C "$root" fetch --quiet --unshallow || true
  has_release || die "cannot build the client of $commit: this clone lacks that commit. Use a clone with the full history."
  tree=$cache/$commit/source
  rm -rf "$tree"
  mkdir -p "$tree"
  git -C "$root" archive "$commit" | tar -x -C "$tree"
  sed -i '/^\[profile\./,$d' "$tree/Cargo.toml"
  # The releases share a build directory, and thus most dependencies.
  (cd "$tree" && CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false cargo build --quiet --locked --target-dir "$cache/build" -p dfs-fuse)
  install "$cache/build/debug/dfs-fuse" "$client"
  rm -rf "$tree"
fi
echo "$client"
