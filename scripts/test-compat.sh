#!/usr/bin/env bash
# Checks that the stored data and the commands of every release in tests/fixtures still work. Needs root and /dev/fuse.
# See docs/reference/compatibility.md.
# Usage: scripts/test-compat.sh [mounts | mirror]
#   `mounts` instead builds the releases' clients, and runs them beside current ones. `mirror` mirrors to and from a cluster of 0.3.0.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
[[ $* =~ ^(|mounts|mirror)$ ]] || die "usage: scripts/test-compat.sh [mounts | mirror]"
need_fuse
[ -n "${DFS_BIN:-}" ] || build_for_tests
DFS_BIN=$(realpath "$bin")
if [ "$*" = mirror ]; then
  old=$("$root/scripts/compat/build-release.sh" 15f6ad7 dfs dfs-master dfs-chunkserver dfs-fuse)
  exec "$root/scripts/compat/mirror.sh" "$old"
elif [ "$*" = mounts ]; then
  say "a mount of 0.2.0, which supports neither groups of masters nor TLS"
  old=$("$root/scripts/compat/build-release.sh" 27d7229 dfs-fuse)
  "$root/scripts/compat/mounts.sh" "$old/dfs-fuse"
  say "a mount of 0.3.0"
  old=$("$root/scripts/compat/build-release.sh" 15f6ad7 dfs-fuse)
  "$root/scripts/compat/mounts.sh" "$old/dfs-fuse" --masters 3 --secure --tcp
  exit
fi
releases=("$root"/tests/fixtures/[0-9]*)
for release in "${releases[@]}"; do
  say "cluster directory of ${release##*/}"
  "$root/scripts/compat/data.sh" check "$release"
done
say "cluster directory of 0.2.0, grown to three masters"
"$root/scripts/compat/data.sh" grow "$root/tests/fixtures/0.2.0"
say "commands of all releases"
"$root/scripts/compat/commands.sh" check "${releases[@]}"
