#!/usr/bin/env bash
# A directory of a million files (or ENTRIES), listed with attributes by a mount that has never seen it: at rest, and while
# another mount makes and removes names in it. Exits 1 when a name is missing or comes twice, and at rest below 100,000 entries/s
# or above 50 ms for the first.
. "$(dirname "$0")/lib.sh"
entries=${ENTRIES:-1000000}
need_packages fuse3 gcc libc6-dev e2fsprogs
need_fuse
build_optimised
before_stop() {
  [ -z "${changer:-}" ] || { kill "$changer"; wait "$changer"; }
  umount -l "$work/second"
}
start_cluster_apart --tcp
look=$work/lookbench
gcc -O2 -o "$look" "$root/scripts/bench/lookbench.c"
mkdir "$mnt/dir" "$work/second"
say "making $entries files"
"$look" fill "$mnt/dir" "$entries"
list() {
  ! mountpoint -q "$work/second" || umount "$work/second"
  "$bin/dfs-fuse" --master "$master" -o tcp "$work/second"
  "$look" list "$work/second/dir" "$entries"
}
say "at rest"
list >"$work/rest"
cat "$work/rest"
say "while another mount changes it"
(while :; do name=$mnt/dir/other$RANDOM; : >"$name"; rm "$name"; done) &
changer=$!
list
kill -0 $changer || die "the other mount's changes failed"
awk '$1 == "first" && $2 > 50 || $1 == "list" && $2 < 100000 { exit 1 }' "$work/rest" || die "the bar is missed"
