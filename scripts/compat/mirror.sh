#!/usr/bin/env bash
# Mirrors from a cluster of an earlier release to a current one, and from that to a directory of the first.
# Usage: scripts/compat/mirror.sh OLD_PROGRAMS_DIR
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
set -o pipefail
[ $# = 1 ] || die "usage: scripts/compat/mirror.sh OLD_PROGRAMS_DIR"
need_packages fuse3 rsync acl attr e2fsprogs jq
production=(--masters 3 --secure --tcp)
start_cluster "${production[@]}"
old_dfs=$1/dfs old=$work/old-mnt
trap 'code=$?; set +e; "$old_dfs" dev down --dir "$work/old" >/dev/null; (exit $code); stop_cluster' EXIT
"$old_dfs" dev up --dir "$work/old" --mount "$old" --chunk-size 1MiB "${production[@]}" >/dev/null
export PATH=$bin:$PATH

# copy FROM TO SNAPSHOT [OPTION...]: runs a mirror, and compares its result.
copy() {
  local differences
  dfs mirror run "$1" "$2" "${@:4}"
  differences=$(rsync -naHAXci --delete --filter='-x trusted.dfs.mirror*' "$1/.snapshots/$3/" "$2/.snapshots/$3/")
  [ -z "$differences" ] || die "$2 differs: $differences"
  dfs mirror verify "$2"
  dfs mirror status "$2"
}
round() {
  "$old_dfs" snapshot create "$old/source" "$1"
  copy "$old/source" "$mnt/middle" "$1"
  copy "$mnt/middle" "$old/end" "$@"
}

mkdir -p "$old/source/dir"
(
  cd "$old/source"
  head -c 3M /dev/urandom >dir/data
  fallocate -p -o 4096 -l 1M dir/data
  seq 100 >small
  ln dir/data link
  ln -s small symlink
  setfacl -m u:5001:r small
  chattr +i small
)
round one
mv "$old/source/dir" "$old/source/moved"
echo more >>"$old/source/link"
round two
echo changed >"$old/end/new"
if dfs mirror run "$mnt/middle" "$old/end" 2>"$work/refusal"; then die "a changed target was accepted"; fi
grep 'was changed after its last copy two (new)' "$work/refusal"
rm "$old/source/link"
round three --overwrite
lsattr "$old/end/.snapshots/three/small" | grep -- -i-
if dfs snapshot diff "$old/source" one two 2>"$work/refusal"; then die "the old master has compared snapshots"; fi
grep 'upgrade dfs-master' "$work/refusal"
