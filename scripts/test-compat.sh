#!/usr/bin/env bash
# Checks that the stored data and the commands of every release in tests/fixtures still work. Needs root and /dev/fuse.
# See docs/reference/compatibility.md.
# Usage: scripts/test-compat.sh [mounts | mirror | upgrade [RELEASE]]
#   `mounts` instead builds the releases' clients, and runs them beside current ones. `mirror` mirrors to and from a cluster of 0.3.0.
#   `upgrade` upgrades running clusters of each release, or of one such as 0.4.0, and compares every replica's bytes.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
declare -A commits=([0.2.0]=27d7229 [0.3.0]=15f6ad7 [0.4.0]=a96de744 [0.5.0]=75490a09)
mapfile -t versions < <(printf '%s\n' "${!commits[@]}" | sort -V)
[[ $* =~ ^(|mounts|mirror|upgrade( [^ ]+)?)$ ]] || die "usage: scripts/test-compat.sh [mounts | mirror | upgrade [RELEASE]]"
[[ $# -lt 2 || -n ${commits[$2]:-} ]] || die "unknown release $2: use one of ${versions[*]}"
# build VERSION PROGRAM...: sets $old to the directory of a release's programs.
build() { old=$("$root/scripts/compat/build-release.sh" "${commits[$1]}" "${@:2}"); }
need_fuse
[ -n "${DFS_BIN:-}" ] || build_for_tests
DFS_BIN=$(realpath "$bin")
if [ "${1:-}" = upgrade ]; then
  [ $# = 1 ] || versions=("$2")
  for version in "${versions[@]}"; do
    build "$version" dfs dfs-master dfs-chunkserver dfs-fuse
    scenarios=(rolling restart)
    [ "$version" != 0.4.0 ] || scenarios+=(diverged)
    for scenario in "${scenarios[@]}"; do
      say "upgrade from $version: $scenario"
      "$root/scripts/compat/upgrade.sh" "$scenario" "$old"
    done
  done
  exit
elif [ "$*" = mirror ]; then
  build 0.3.0 dfs dfs-master dfs-chunkserver dfs-fuse
  exec "$root/scripts/compat/mirror.sh" "$old"
elif [ "$*" = mounts ]; then
  say "a mount of 0.2.0, which supports neither groups of masters nor TLS"
  build 0.2.0 dfs-fuse
  "$root/scripts/compat/mounts.sh" "$old/dfs-fuse"
  for version in "${versions[@]:1}"; do
    say "a mount of $version"
    build "$version" dfs-fuse
    "$root/scripts/compat/mounts.sh" "$old/dfs-fuse" --masters 3 --secure --tcp
  done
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
