#!/usr/bin/env bash
# Opens a cluster directory that a release wrote, compares every inode with the recorded listing, and writes to it.
# The fixture of 0.2.0 is an open cluster with one master. Later ones are secure groups that also have the state of features.sh,
# and that of each features-VERSION.sh up to their own release.
# `grow` adds two masters to an open cluster while it is in use, and compares after the original master is killed.
# Usage: scripts/compat/data.sh check|grow|record FIXTURE_DIR     Record with DFS_BIN set to the release's programs.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
# shellcheck source=scripts/compat/features-0.4.0.sh
. "$(dirname "$0")/features-0.4.0.sh"
# shellcheck source=scripts/compat/features-0.5.0.sh
. "$(dirname "$0")/features-0.5.0.sh"
set -o pipefail
[[ $# = 2 && $1 =~ ^(check|grow|record)$ ]] || die "usage: scripts/compat/data.sh check|grow|record FIXTURE_DIR"
fixture=$(realpath "$2")
need_packages acl attr curl fuse3 iproute2 jq libcap2-bin util-linux xz-utils
[ "$1" != record ] || need_packages faketime
# A group's log holds the addresses of its masters. In a network namespace, their ports are always free.
[ -n "${DFS_COMPAT_NETNS:-}" ] || DFS_COMPAT_NETNS=1 exec unshare --net "$0" "$@"
ip link set lo up
export LC_ALL=C PATH=$bin:$PATH
umask 022
three_voters='[.group.masters[]? | select(.role != "learner" and .up and (.catching_up | not))] | length == 3'

# write_at FILE OFFSET TEXT
write_at() { printf %s "$3" | dd of="$1" seek="$2" oflag=seek_bytes conv=notrunc,fsync status=none; }
# Prints enough for cp to share the chunk, in a form that compresses well.
large_content() { printf '%4099s\n' {1..300}; }
first_chunk() { dfs --json file info "$1" | jq -er '.chunks[0].chunk'; }
assert_shared() {
  local original clone
  original=$(first_chunk "$1/original")
  clone=$(first_chunk "$1/clone")
  [ "$original" = "$clone" ] || die "$1: original and clone do not share their chunk"
}

populate() (
  mkdir "$1"
  cd "$1"
  mkdir -p nested/deeper sticky inherited removed
  touch empty $'not-utf8-\xff' "$(printf 'n%.0s' {1..255})"
  seq 3000 | tee punched truncated deleted replaced three-replicas >nested/deeper/file
  large_content >original
  write_at sparse $(((64 << 20) - 5)) 'crosses a chunk boundary'
  fallocate --punch-hole --offset 4000 --length 5000 punched
  truncate -s 5000 truncated
  truncate -s 9000 truncated
  echo replacement >temporary
  mv temporary replaced
  rm -r deleted removed
  ln nested/deeper/file hard-link
  ln -s nested/deeper/file symlink
  mkfifo fifo
  mknod char-device c 1 3
  mknod block-device b 240 70000
  perl -MIO::Socket::UNIX -e 'IO::Socket::UNIX->new(Local => "socket") or die $!'
  chown 1234:5678 empty
  chmod 6751 empty
  chmod 1777 sticky
  touch -d @1000000000.123456789 empty
  setfattr -n user.binary -v 0x00ff10 hard-link
  setfattr -n user.removed -v x hard-link
  setfattr -x user.removed hard-link
  setfattr -n trusted.empty nested
  setcap cap_net_raw+p replaced
  setfacl -m u:1234:rw,g:5678:r punched
  setfacl -d -m u:1234:rwx inherited
  touch inherited/file
  dfs goal set three-replicas 3
  dfs goal set inherited 1 --max 2
  # Only finalized chunks are shared.
  wait_status "finalized chunks" 180 '.chunks_open == 0'
  cp original clone
  cp original modified-clone
  assert_shared .
  write_at modified-clone 100 modified
  sync .
)

list_tree() (
  cd "$mnt"
  find checkpoint log | sort | while read -r path; do
    printf '%q: ' "$path"
    stat -c '%F ino=%i mode=%a links=%h owner=%u:%g rdev=%t:%T size=%s times=%.9X,%.9Y,%.9Z' "$path"
    getfattr -h -d -m - -e hex "$path" | sed '/^#/d; /^$/d' | sort
    if [ -L "$path" ]; then readlink "$path"; elif [ -f "$path" ]; then cksum <"$path"; fi
  done
  for path in {checkpoint,log}/{three-replicas,inherited}; do dfs --json goal show "$path" | jq -c '{path, goal, max_replicas}'; done
  dfs --json --master "$master" policy show | jq -c '[.. | .max_replicas? // empty]'
)

is_secure() { jq -e .secure "$work/cluster/dev.json" >/dev/null; }
# with_gateway COMMAND...
with_gateway() (
  eval "$(dev env)"
  "$@"
)
# features create|verify NAME
features() {
  with_gateway "$root/scripts/compat/features.sh" "$1" "$mnt" "$2-features" "$work/cluster/secrets"
  since 0.4.0 "$1_0_4_0" "$2-features"
  since 0.5.0 "$1_0_5_0" "$2-features"
}
# since VERSION COMMAND...: runs the command unless the fixture is of an earlier release.
since() { if printf '%s\n' "$1" "${fixture##*/}" | sort -VC; then with_gateway "${@:2}"; fi; }
list_credentials() { dfs --json --master "$master" credential list --all | jq -c '.credentials[] | [.id, .role, .name]' | sort; }
master_dirs() { find "$work/cluster" -maxdepth 1 -name 'master*' -printf '%f\n'; }
kill_masters() { local name; for name in $(master_dirs); do dev kill "$name"; done; }

# Writes the same state twice: once it ends up in a checkpoint, and once only in the log.
record() {
  start_cluster --secure --masters 3 --gateway --tcp --classes ssd,hdd --base-port 9400
  dfs trash set "$mnt" --keep 36525d
  populate "$mnt/checkpoint"
  features create checkpoint
  dev down
  dev up -- master --snapshot-records 10
  dfs --master "$master" policy set --max-replicas 5
  wait_for_checkpoint ""
  dev down
  dev up -- master --snapshot-records 400000
  populate "$mnt/log"
  features create log
  # A link lasts at most ten years from the command's clock.
  FAKETIME_DONT_FAKE_MONOTONIC=1 with_gateway faketime -f +90y dfs --json share create /log/nested --user dev --expires 3650d |
    jq -er .url >"$work/cluster/secrets/share-url"
  dev stop mount
  dev start mount
  list_tree >"$fixture/tree.txt"
  list_credentials >"$fixture/credentials.txt"
  dev stop mount
  dev stop gateway
  kill_masters
  dev kill cs1
  dev down
  cd "$work/cluster"
  compgen -G 'cs*/disk/packs/*.pack' >/dev/null || die "the chunk servers wrote no packs"
  jq '.mount = null | .master_options = []' dev.json >../dev.json
  mv ../dev.json .
  find master*/log cs*/disk/packs -type f -exec fallocate --dig-holes {} \;
  tar -cSJf "$fixture/cluster.tar.xz" --sort=name dev.json master? cs? run/*.addr admin.credential credentials gateway secrets cache
}

checkpoints() { find "$work"/cluster/master*/snapshot -name '*.snap' | sort; }
# wait_for_checkpoint EARLIER_CHECKPOINTS: until every master has a new one.
wait_for_checkpoint() {
  for _ in {1..600}; do
    [ "$(checkpoints | grep -vxF "$1" | sed 's,/snapshot/.*,,' | uniq | wc -l)" != "$(master_dirs | wc -l)" ] || return 0
    touch "$mnt"
    sleep 0.1
  done
  die "a master wrote no checkpoint within 60 s"
}

verify() {
  list_tree | diff -u "$fixture/tree.txt" - || die "the tree differs from its recorded listing"
  assert_shared "$mnt/checkpoint"
  assert_shared "$mnt/log"
  wait_status "full replication" 120 '.servers_up == 3 and .chunks_recovering == 0 and .chunks_below_goal == 0'
  dfs --master "$master" fsck
}

unpack() {
  work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs.XXXXXX")
  # features.sh also acts as another user.
  chmod 755 "$work"
  mnt=$work/mnt
  trap stop_cluster EXIT
  mkdir "$work/cluster"
  tar -xJf "$fixture/cluster.tar.xz" -C "$work/cluster"
}

verify_features() {
  # `dfs dev up` would replace a credential that it cannot read.
  list_credentials | diff -u "$fixture/credentials.txt" - || die "the credentials differ from their recorded listing"
  wait_status "three voters" 60 "$three_voters"
  features verify checkpoint
  features verify log
  curl -fsS --noproxy '*' --max-time 60 "$(<"$work/cluster/secrets/share-url")/api/file?path=/deeper/file" | cmp - <(seq 3000)
}

# The old data has correct totals. A cluster of 0.2.0 gets the default retention.
verify_protection() {
  local expected
  expected=$(find "$mnt" -printf '%i %y %s %b\n' | sort -u |
    awk '$2 == "f" { length_ += $3; bytes += $4 * 512 } END { printf "[%d,%d,%d]", NR, length_, bytes }')
  [ "$(dfs --json du "$mnt" | jq -c '.paths[0] | [.inodes, .length, .bytes]')" = "$expected" ] ||
    die "dfs du differs from a count of the tree, $expected: $(dfs --json du "$mnt")"
  if is_secure; then
    verify_features
    return
  fi
  echo data >"$mnt/deleted"
  rm "$mnt/deleted"
  sync "$mnt"
  status | jq -e '.protection | .trash_keep_s == 86400 and .trash_entries > 0' >/dev/null || die "the upgrade left the trash off"
}

check() {
  local dir earlier
  unpack
  for dir in $(master_dirs); do dfs-master check --data "$work/cluster/$dir"; done
  earlier=$(checkpoints)
  dev up --mount "$mnt" >/dev/null
  master=$(dev addr)
  verify
  verify_protection
  dfs --master "$master" scrub now --wait
  dfs --master "$master" damaged

  say "new records after the old log, then a new checkpoint"
  seq 5000 >"$mnt/new"
  sync "$mnt/new"
  dev stop mount
  ! is_secure || dev stop gateway
  kill_masters
  dev down
  dev up -- master --snapshot-records 10 >/dev/null
  wait_for_checkpoint "$earlier"
  dev down
  dev up -- master --snapshot-records 400000 >/dev/null
  verify
  seq 5000 | cmp - "$mnt/new"

  verify_protection

  say "writes to old chunks, with and without a snapshot"
  dfs snapshot create "$mnt/log" upgraded
  dfs trash set "$mnt" --keep 1h
  rm -r "$mnt/checkpoint/nested"
  dfs trash restore "$mnt/checkpoint/nested"
  for dir in "$mnt"/{checkpoint,log}; do
    write_at "$dir/clone" 100 modified
    echo 3001 >>"$dir/hard-link"
    since 0.4.0 change_0_4_0 "${dir##*/}-features"
  done
  dev stop mount
  dev start mount
  for dir in "$mnt"/{checkpoint,log}; do
    cmp "$dir/clone" "$dir/modified-clone"
    large_content | cmp - "$dir/original"
    seq 3001 | cmp - "$dir/nested/deeper/file"
  done
  large_content | cmp - "$mnt/log/.snapshots/upgraded/clone"
  seq 3000 | cmp - "$mnt/log/.snapshots/upgraded/hard-link"
  dfs --master "$master" fsck
  since 0.4.0 verify_parity log-features
}

# Prints a free loopback address.
free_address() { perl -MIO::Socket::INET -e 'print "127.0.0.1:", IO::Socket::INET->new(LocalAddr => "127.0.0.1", Listen => 1)->sockport'; }

# add_master NAME: joins and starts a master with the manual's commands, and adds its address to $joined.
add_master() {
  local address
  address=$(free_address)
  dfs-master join --data "$work/$1" --master "$master" --advertise "$address" --name "$1"
  dfs-master run --data "$work/$1" --listen "$address" --name "$1" --admin off 2>"$work/cluster/log/$1.log" &
  joined+=${joined:+,}$address
}

# Creates numbered files until $work/enough exists, and lists each in $work/written once it is synced.
write_files() {
  local n=0
  until [ -e "$work/enough" ]; do
    n=$((n + 1))
    write_at "$mnt/growing/$n" 0 "$n"
    large_content | cmp - "$mnt/log/original"
    echo "$n" >>"$work/written"
  done
}

wait_for_writes() {
  local target=$(($(wc -l <"$work/written") + 5))
  for _ in {1..600}; do
    [ "$(wc -l <"$work/written")" -lt $target ] || return 0
    sleep 0.1
  done
  die "the writer failed or hangs"
}

stop_grown_cluster() {
  local code=$? job
  set +e
  touch "$work/enough"
  # Unmount while the masters still have a quorum.
  ! mountpoint -q "$work/new-mount" || umount -l "$work/new-mount"
  dev stop mount
  for job in $(jobs -p); do kill -KILL "$job" && wait "$job"; done 2>/dev/null
  (exit $code)
  stop_cluster
}

grow() {
  local joined='' writer n
  unpack
  trap stop_grown_cluster EXIT
  dev up --mount "$mnt" >/dev/null
  master=$(dev addr)
  mkdir "$mnt/growing" "$work/new-mount"
  touch "$work/written"
  write_files &
  writer=$!
  wait_for_writes
  add_master second
  add_master third
  wait_status "three voters" 60 "$three_voters"
  wait_for_writes

  # The mount and the chunk servers were given only this master's address.
  dev kill master
  master=$joined
  wait_for_writes
  touch "$work/enough"
  wait "$writer" || die "the writer failed"
  verify

  say "the same through a new mount"
  mnt=$work/new-mount
  dfs-fuse --master "$master" "$mnt"
  verify
  verify_protection
  while read -r n; do [ "$(<"$mnt/growing/$n")" = "$n" ] || die "growing/$n has wrong contents"; done <"$work/written"
}

"$1"
