#!/usr/bin/env bash
# Checks that a release's mount stays coherent beside current mounts that use directory leases, grants and writebehind, in a
# team directory. Also follows a log in each direction.
# Usage: scripts/compat/mounts.sh OLD_DFS_FUSE [DFS_DEV_UP_OPTION...]
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
set -o pipefail
[ $# -ge 1 ] || die "usage: scripts/compat/mounts.sh OLD_DFS_FUSE [DFS_DEV_UP_OPTION...]"
need_packages acl curl fuse3
export LC_ALL=C
start_cluster "${@:2}"
old=$work/old behind=$work/behind
unmount_and_stop() {
  local code=$?
  exec 3<&- 4>&- 5<&-
  umount -l "$work/old" "$work/behind" || true
  set +e
  (exit $code)
  stop_cluster
}
trap unmount_and_stop EXIT
mkdir "$old" "$behind"
make_team_directory "$work/local" true
make_team_directory "$mnt/team"
state=$work/cluster/credentials/mount
DFS_STATE_DIR=$state "$1" --master "$master" "$old"
DFS_STATE_DIR=$state "$bin/dfs-fuse" --master "$master" -o writebehind "$behind"

# requests OPERATION: prints how many the masters have served.
requests() {
  for address in "$work"/cluster/run/master*.admin; do curl -fsS --noproxy '*' --max-time 30 "http://$(<"$address")/metrics"; done |
    awk -v name="dfs_master_request_seconds_count{op=\"$1\"}" '$1 == name { sum += $2 } END { print sum + 0 }'
}

populate() (
  mkdir -p "$1"/{sub,empty}
  cd "$1"
  seq 2000 | tee a sub/c >b
  ln -s a link
  chmod 640 b
)

# view DIR [FORMAT]: looks up names before it lists them, because a listing could refresh stale entries.
view() (
  cd "$1"
  for name in a b new sub empty; do [ -e $name ] || echo "no $name"; done
  find . -type d -printf "%p %m %U ${2:-}\n" -o -printf "%p %y %m %U %n %s %l ${2:-}\n" | sort
  find . -type f -exec md5sum {} + | sort
)

# follow WRITER READER NAME: a reader that keeps a log open must see each completed write at once.
follow() {
  local nth line
  exec 4>"$1/$3" 5<"$2/$3"
  for nth in $(seq 100); do
    echo "line $nth" >&4
    read -r line <&5 || true
    [ "$line" = "line $nth" ] || die "$2 missed line $nth of a log on $1"
    # Leaves time for the offer of a grant.
    sleep 0.01
  done
  exec 4>&- 5<&-
}

# change WRITER READER DIR SCRIPT: the reader must see the result at once, as in a local directory and with the writer's times.
change() {
  local seen exact='%i %T@ %C@'
  (cd "$work/local/$3" && eval "$4")
  (cd "$1/$3" && eval "$4")
  seen=$(view "$2/$3" "$exact")
  diff <(echo "$seen") <(view "$1/$3" "$exact") || die "'$4' on $1: $2 differs"
  diff <(view "$2/$3") <(view "$work/local/$3") || die "'$4' on $1: $2 differs from a local directory"
}

changes=('echo new >new' 'mkdir new' 'ln a new' 'rm a' 'rmdir empty' 'mv a b' 'mv sub new' 'chmod 600 a' 'chown 5001 a'
  'truncate -s 1 a' 'echo more >>a' 'printf X 1<>a' 'rm -r sub link b')
old=$old/team
for mount in "$mnt" "$behind"; do
  top=${mount##*/} new=$mount/team
  say "beside $top"
  batches=$(requests apply_changes) creates=$(requests create) leases=$(requests lease_dir)
  for nth in "${!changes[@]}"; do
    # A contended directory gets no lease or grant for 10 s, so each case has its own.
    for case in queued recalled cached leased; do populate "$work/local/$top-$case$nth"; done
    populate "$new/$top-queued$nth"
    change "$new" "$old" "$top-queued$nth" "${changes[nth]}"
    populate "$new/$top-recalled$nth"
    change "$old" "$new" "$top-recalled$nth" "${changes[nth]}"
    populate "$new/$top-cached$nth"
    view "$old/$top-cached$nth" >/dev/null
    change "$new" "$old" "$top-cached$nth" "${changes[nth]}"
  done
  # The new mount has created nine files for each change.
  (($(requests apply_changes) > batches && $(requests create) - creates < 6 * ${#changes[@]})) || die "$top has queued too few changes"
  for nth in "${!changes[@]}"; do
    populate "$old/$top-leased$nth"
    view "$new/$top-leased$nth" >/dev/null
    change "$old" "$new" "$top-leased$nth" "${changes[nth]}"
  done
  (($(requests lease_dir) - leases >= ${#changes[@]})) || die "$top has leased too few directories"

  populate "$new/$top-open"
  # Lets the master learn that the files are closed.
  sync "$new/$top-open"
  exec 3<"$new/$top-open/a"
  printf X 1<>"$old/$top-open/a"
  rm "$old/$top-open/a"
  cmp - <(printf X && seq 2000 | tail -c +2) <&3 || die "an open file on $top missed a write, or did not survive its removal"
  exec 3<&-
  follow "$old" "$new" "$top-old.log"
  follow "$new" "$old" "$top-new.log"
done
"$bin/dfs" --master "$master" fsck
