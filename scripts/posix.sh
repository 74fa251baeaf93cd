#!/usr/bin/env bash
# The POSIX suites on a mounted cluster of its own: pjdfstest, and fsx as an ordinary user, with three masters, TLS,
# default chunks and a round trip of 1 ms. Exits 1 when fewer than PJD_MIN cases pass or one fails that scripts/posix-known.txt does not name.
# Usage: scripts/posix.sh [FSX_OPERATIONS]    (default 20000). MOUNT_OPTIONS adds mount options, such as writebehind.
# pjdfstest runs in a plain directory and in a team directory, which has quotas, a setgid bit and a default ACL. fsx runs in the latter.
. "$(dirname "$0")/lib.sh"
ops=${1:-20000}
PJD_MIN=${PJD_MIN:-375}
need_packages fuse3 acl
need_fuse
need_tool pjdfstest
need_tool fsx
[ -x "$bin/dfs-fuse" ] || build_release
[ "${POSIX_NAMESPACE_OF:-}" = $$ ] || POSIX_NAMESPACE_OF=$$ DFS_BIN=$bin exec "$root/scripts/delay.sh" 1 "$0" "$@"
start_cluster --masters 3 --secure --tcp ${MOUNT_OPTIONS:+-o "$MOUNT_OPTIONS"}

# Two users without rights of their own; the suite switches between them.
cat >"$work/pjd.toml" <<C
[features]
posix_fallocate = {}
rename_ctime = {}
stat_st_birthtime = {}
utimensat = {}
utime_now = {}
[settings]
naptime = 0.02
allow_remount = false
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
C
umask 022
# pjdfstest_in DIR NAME: writes the output to $work/NAME.out, and the sorted failing cases to $work/NAME.failed.
pjdfstest_in() {
  "$tools/pjdfstest" -c "$work/pjd.toml" -p "$1" >"$work/$2.out" 2>&1 || true
  grep '^Summary' "$work/$2.out" || { tail -n 30 "$work/$2.out"; die "pjdfstest did not come to its end"; }
  sed -n 's/^\([^ ]*\) .*FAILED$/\1/p' "$work/$2.out" | sort >"$work/$2.failed"
}
# judge NAME EXCUSED PASSED_MIN: fails if a case has failed that the file EXCUSED does not name, or too few have passed.
judge() {
  local new passed
  new=$(comm -23 "$work/$1.failed" "$2")
  if [ -n "$new" ]; then
    for case in $new; do grep -A 2 "^$case " "$work/$1.out"; done
    die "cases fail in the $1 directory that neither posix-known.txt nor a local filesystem excuses"
  fi
  passed=$(sed -n 's/^Summary.* \([0-9]*\) passed.*/\1/p' "$work/$1.out")
  [ "$passed" -ge "$3" ] || die "only $passed cases pass in the $1 directory, the bar is $3"
}
sed 's/[[:space:]]*#.*//; /^$/d' "$root/scripts/posix-known.txt" | sort >"$work/known"
say "pjdfstest"
mkdir "$mnt/pjd"
pjdfstest_in "$mnt/pjd" plain
judge plain "$work/known" "$PJD_MIN"

say "pjdfstest in a local team directory, and in one on dfs"
# Some cases assume that the umask applies, or that no group or ACL is inherited. They fail on any filesystem there.
make_team_directory "$work/local" true
pjdfstest_in "$work/local" local
make_team_directory "$mnt/team"
pjdfstest_in "$mnt/team" team
sort -u "$work/known" "$work/local.failed" >"$work/excused"
judge team "$work/excused" $((PJD_MIN - $(wc -l <"$work/local.failed")))

say "fsx, $ops operations"
# fsx_config NAME FILE_BYTES CALL_BYTES
fsx_config() {
  cat >"$work/$1.toml" <<C
flen = $2
[opsize]
max = $3
[weights]
close_open = 1.0
invalidate = 1.0
read = 10.0
write = 10.0
mapread = 5.0
mapwrite = 5.0
truncate = 5.0
fsync = 1.0
fdatasync = 1.0
punch_hole = 5.0
posix_fallocate = 2.0
copy_file_range = 3.0
sendfile = 2.0
posix_fadvise = 1.0
C
}
# A small file enters and outgrows a pack and crosses a request boundary. A large one crosses a chunk boundary.
fsx_config small $((1280 << 10)) $((128 << 10))
fsx_config large $((80 << 20)) $((4 << 20))
# The user may be unable to reach the checkout.
install -m 755 "$tools/fsx" "$work/fsx"
# In runs, each with the next seed: fsx never unmaps what it has read, gets slower with every mapping, and aborts at vm.max_map_count.
# Four at a time, each on a file of its own: one waits for answers most of the time.
run=5000 seed=${SEED:-7}
# fsx_run OPERATIONS SEED CONFIG. At 255 xargs begins no more.
fsx_run() {
  local out=$work/fsx.$2.out
  (cd "$mnt/team" && setpriv --reuid nobody --regid nogroup --groups "$team_gid" "$work/fsx" -N "$1" -S "$2" -f "$work/$3.toml" "$2.bin" >"$out" 2>&1) ||
    { tail -n 30 "$out"; echo "fsx failed with SEED=$2" >&2; return 255; }
}
export -f fsx_run
export work mnt team_gid
{
  echo $((ops / 100 + 1)) $((seed++)) large
  for ((left = ops; left > 0; left -= run, seed++)); do echo $((left < run ? left : run)) $seed small; done
} | xargs -P 4 -n 3 bash -c 'fsx_run "$@"' - || die "fsx failed"
tail -q -n 1 "$work"/fsx.*.out | uniq -c
