#!/usr/bin/env bash
# Builds programs of an earlier release without optimisation, unless they are in target/compat already. Prints their directory.
# Usage: scripts/compat/build-release.sh COMMIT PROGRAM...
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
set -o pipefail
[ $# -ge 2 ] || die "usage: scripts/compat/build-release.sh COMMIT PROGRAM..."
commit=$1 cache=$root/target/compat missing=()
for program in "${@:2}"; do [ -x "$cache/$commit/$program" ] || missing+=("$program"); done
if [ ${#missing[@]} != 0 ]; then
  has_release() { git -C "$root" cat-file -e "$commit^{commit}" 2>/dev/null; }
  has_release || git -C "$root" fetch --quiet --unshallow || true
  has_release || die "cannot build $commit: this clone lacks that commit. Use a clone with the full history."
  tree=$cache/$commit/source packages=()
  rm -rf "$tree"
  mkdir -p "$tree"
  git -C "$root" archive "$commit" | tar -x -C "$tree"
  sed -i '/^\[profile\./,$d' "$tree/Cargo.toml"
  for program in "${missing[@]}"; do packages+=(-p "$([ "$program" = dfs ] && echo dfs-cli || echo "$program")"); done
  # The releases share a build directory, and thus most dependencies.
  (cd "$tree" && CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false cargo build --quiet --locked --target-dir "$cache/build" "${packages[@]}")
  install -t "$cache/$commit" "${missing[@]/#/$cache/build/debug/}"
  rm -rf "$tree"
fi
echo "$cache/$commit"
