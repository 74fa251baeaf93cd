#!/usr/bin/env bash
# Tests the client's disk cache in the production configuration. As root.
# Usage: scripts/test-cache.sh [coherence | faults | names [FILES]]
#   coherence   hits survive restarts and changes of replicas, and never show old, foreign or forbidden data
#   faults      a corrupt, deleted, missing, shared, full, small or slow cache, and `dfs warm`
#   names       a second pass over many small files (default: 140000) sends almost no requests. It runs only on request.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/disks.sh
. "$root/scripts/disks.sh"
case ${1:-} in
  coherence | faults | names) need_packages nftables; enter_delayed_network "$0" "$@" ;;
  '') "$0" coherence && "$0" faults; exit ;;
  *) die "usage: scripts/test-cache.sh [coherence | faults | names [FILES]]" ;;
esac
set -o pipefail

# Starts a cluster whose own mount has no cache. $team is the user's directory there, and $data is the same on the cached mount.
start() {
  start_cluster --masters 3 --secure --tcp --servers 3 --replicas 2 "$@" -- master --close-after=1s
  trap stop EXIT
  export DFS_MASTER=$master DFS_CREDENTIAL=$work/cluster/admin.credential
  team=$mnt/team cached=$work/cached data=$work/cached/team expected=$work/expected disk=$work/client/1
  make_team_directory "$team"
  dfs trash set "$mnt" --keep 24h >/dev/null
  mkdir "$cached" "$expected" "$work/client"
  # Other tests can stall the real disk for so long that the client would bypass its cache.
  mount -t tmpfs none "$work/client"
  make_disk client 1 "${DISK_MIB:-400}"
  # The user may be unable to reach the build directory.
  cp "$bin/dfs" "$work/dfs"
}
stop() {
  local code=$?
  set +e
  [ $code = 0 ] || tail -n 15 "$work/client/log" >&2
  [ ! -d "${cgroup:-}" ] || throttle client 1 rbps 0
  signal_server client KILL 2>/dev/null
  wait 2>/dev/null
  umount --lazy --quiet "$cached" "$disk" "$work/client"
  [ ! -d "${cgroup:-}" ] || rmdir "$cgroup"
  [ ! -d "$work/other" ] || dfs dev down --dir "$work/other" >/dev/null
  (exit $code)
  stop_cluster
}

# mount_cached [OPTIONS]: each mount has a new log.
mount_cached() {
  rm -f "$work/client/log"
  DFS_STATE_DIR=$work/cluster/credentials/mount env -u DFS_CREDENTIAL "$bin/dfs-fuse" --foreground --replace-dead --master "$master" \
    --admin 127.0.0.1:9490 -o "tcp,cachedir=$disk/cache${1:+,$1}" "$cached" 2>"$work/client/log" &
  echo $! >"$work/client/pid"
  within 60 "the cached mount serves" grep -qs 'mounted' "$work/client/log"
}
unmount_cached() { umount "$cached"; wait "$(cat "$work/client/pid")"; }
remount() { unmount_cached; mount_cached "$@"; }
figure() { as_user "$work/dfs" --json cache "$cached" | jq -r ".[0].$1"; }
warm() { as_user "$work/dfs" warm "$@"; }
warned_once() {
  [ "$(grep -c 'WARN.*cache in' "$work/client/log")" = 1 ] || die "the cache has not warned exactly once"
  grep -q "cache in.*$1" "$work/client/log" || die "the warning is not about: $1"
}
# fails_with MESSAGE COMMAND...
fails_with() {
  ! "${@:2}" >"$work/said" 2>&1 || die "${*:2} has succeeded"
  grep "$1" "$work/said" || die "${*:2} said: $(cat "$work/said")"
}

# make_files MIB COUNT: makes a large file and that many small ones, which are packed.
make_files() {
  head -c "$1M" /dev/urandom >"$expected/large"
  mkdir "$expected/small"
  head -c $(($2 * 11000)) /dev/urandom | split -b 11000 -a 4 -d - "$expected/small/"
  as_user cp -r "$expected/." "$team"
  wait_for_finalization
}
wait_for_finalization() { within 90 "all chunks are finalized" status_is '.chunks_open == 0'; }
drop_pages() {
  find "$1" -type f -print0 | python3 -c 'import os, sys
for path in sys.stdin.buffer.read().split(b"\0")[:-1]:
    file = os.open(path, os.O_RDONLY)
    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
    os.close(file)'
}
# compare [EXPECTED [DIRECTORY]]
compare() { drop_pages "${2:-$data}" && as_user timeout 100 diff -r "${1:-$expected}" "${2:-$data}"; }
# without_servers COMMAND...: runs it while no connection to a chunk server carries data. Their connections to the leader stay.
without_servers() {
  local ports code=0
  ports=$(dfs --json server list | jq -r '[.servers[].addr.tcp | sub(".*:"; "")] | join(",")')
  nft "add table ip test; add chain ip test out { type filter hook output priority 0; }; add rule ip test out tcp dport { $ports } reject with tcp reset"
  "$@" || code=$?
  nft delete table ip test
  return $code
}
compare_from_cache() { without_servers compare "$@" || die "the cache has not served all data"; }
fill() { within 20 "the cache has all data" warm "$data"; }
# Counts the requests for files and directories. Renewals of leases depend on the time alone.
master_requests() {
  local name
  for name in master1 master2 master3; do curl -fsS --noproxy '*' "http://$(dev admin $name)/metrics"; done |
    awk '/^dfs_master_request_seconds_count.op="(lookup|getattr|open|release|map_read|lease_dir|readdir|getxattr|listxattr)"/ { sum += $2; found = 1 } END { printf "%d", sum; exit !found }'
}
# sends_at_most REQUESTS COMMAND...
sends_at_most() {
  local before sent
  before=$(master_requests)
  "${@:2}"
  sent=$(($(master_requests) - before))
  echo "$sent requests to the master"
  [ "$sent" -le "$1" ] || die "more than $1 requests"
}

has_replicas() { dfs --json file show "$team/large" | jq -e ".chunks | all(.members | length == $1)"; }
hits_survive_restarts_and_replica_changes() {
  say "a second pass needs no server, also after a remount, a restart and a crash"
  compare
  within 10 "the first pass is stored" warm --check "$data"
  sends_at_most 30 compare_from_cache
  [ "$(figure hit_bytes)" -ge $((70 << 20)) ] || die "the hits were not counted"
  curl -fsS --noproxy '*' http://127.0.0.1:9490/metrics | grep '^dfs_mount_cache_hits_total [1-9]'
  remount
  compare_from_cache
  "$bin/dfs-fuse" --restart "$cached"
  compare_from_cache
  kill_server client
  mount_cached
  compare_from_cache

  say "more replicas, a dead server, a failover and erasure coding keep the hits"
  dfs goal set "$team/large" 3 >/dev/null
  within 90 "the replicas are added" has_replicas 3
  remount
  compare_from_cache
  dev kill cs1
  dev start cs1
  kill_leader
  within 60 "the servers have found the new leader" servers_are 'all(.up)'
  dfs goal set "$team/large" 2 --cold 2+1 --cold-after 0 >/dev/null
  within 120 "the file is coded" is_coded "$team/large"
  remount
  compare_from_cache
  say "coded data is cached too"
  warm --evict "$data/large"
  compare
  within 10 "the coded file is stored" warm --check "$data"
  compare_from_cache
}

# change DIRECTORY: overwrites, truncates, punches and replaces files there, and makes the same changes to the expected ones.
change() {
  local at run
  cut=$((${cut:-0} + 2000))
  head -c 5000 /dev/urandom >"$work/patch"
  for at in "$expected" "$1"; do
    if [ "$at" = "$expected" ]; then run='env'; else run=as_user; fi
    $run dd if="$work/patch" of="$at/large" bs=5000 seek=$((64 << 20)) oflag=seek_bytes conv=notrunc status=none
    $run dd if="$work/patch" of="$at/small/0001" conv=notrunc status=none
    $run truncate -s "-$cut" "$at/small/0002"
    $run truncate -s "+$cut" "$at/small/0002"
    $run fallocate --punch-hole --offset $((cut * 10)) --length 4096 "$at/large"
    $run cp "$work/patch" "$at/small/new"
    $run mv -f "$at/small/new" "$at/small/0003"
  done
}
reads_see_every_write() {
  local writer
  for writer in "$team" "$data"; do
    say "reads see the writes through $writer, before and after their finalization"
    change "$writer"
    compare
    wait_for_finalization
    compare
    fill
    compare_from_cache
  done
  say "a descriptor that stays open sees another client's write"
  exec 3<"$data/large"
  dd bs=4096 count=1 status=none <&3 >/dev/null
  dd if="$work/patch" of="$expected/large" bs=4096 seek=1 conv=notrunc status=none
  as_user dd if="$work/patch" of="$team/large" bs=4096 seek=1 conv=notrunc status=none
  cmp - "$expected/large" 0 4096 <&3
  exec 3<&-
  say "a snapshot shares the entries of its files, and keeps its own data"
  fill
  dfs snapshot create "$team" before >/dev/null
  cp -r "$expected" "$work/before"
  change "$team"
  compare
  compare_from_cache "$work/before" "$data/.snapshots/before"
}

rights_apply() {
  say "permissions apply to cached data"
  install -m 600 "$expected/small/0005" "$team/secret"
  within 60 "root has cached its file" dfs warm "$data/secret"
  fails_with 'Permission denied' as_user cat "$data/secret"
  fails_with 'secret: Permission denied' warm "$data/secret"
  fails_with 'Permission denied' as_user ls "$disk/cache/dfs-cache-0"
  rm "$team/secret"
  say "a revoked client serves nothing"
  fill
  ! is_refused "$data/large" || die "the probe fails without a revocation"
  dfs credential revoke "$(dfs --json credential list | jq -r '.credentials[] | select(.role == "client").id')" >/dev/null
  within 30 "the client refuses reads" is_refused "$data/large"
  is_refused "$data/small/0005" || die "a small file was read after the revocation"
}
is_refused() { [[ $(as_user timeout 20 dd if="$1" iflag=direct bs=4096 count=1 status=none of=/dev/null 2>&1) == *'Permission denied'* ]]; }

other_cluster_gets_no_hits() {
  say "another cluster with the same chunk IDs gets its own data"
  kill_server client
  umount "$cached"
  env -u DFS_MASTER -u DFS_CREDENTIAL "$bin/dfs" dev up --dir "$work/other" --mount "$cached" -o "cachedir=$disk/cache" \
    -- master --close-after=1s >/dev/null
  mkdir "$work/others" "$data"
  head -c $((200 * 11000)) /dev/urandom | split -b 11000 -a 4 -d - "$work/others/"
  cp "$work/others"/* "$data"
  fill
  [ "$(figure used_bytes)" -gt $((70 << 20)) ] || die "it does not use the first cluster's cache"
  compare "$work/others"
}

coherence() {
  DISK_MIB=1000 start
  make_files 70 200
  mount_cached
  hits_survive_restarts_and_replica_changes
  reads_see_every_write
  rights_apply
  other_cluster_gets_no_hits
}

warm_reports() {
  local at
  say "dfs warm fills, checks and evicts"
  fails_with 'has no disk cache' warm "$team"
  fails_with '0 B of 41.0 MiB are cached' warm --check "$data"
  warm --json "$data/large" | jq -e ".fetched_bytes == $((40 << 20)) and .cached_bytes == 0"
  find "$data" -type f -print0 | warm --json --from-list - | jq -e ".files == 101 and .fetched_bytes == 1100000"
  compare_from_cache
  warm --evict "$data/small"
  remount
  warm --check "$data/large"
  fails_with 'are not cached' warm --check "$data/small"
  fails_with 'absent: No such file' warm "$data/absent" "$data/small"
  warm --check "$data/small"
  as_user touch "$data/open"
  exec 3>"$data/open"
  echo text >&3
  fails_with 'cannot be cached yet' warm "$data/open"
  exec 3>&-
  warm --wait 1m "$data/open"
  rm "$data/open"
  say "a sparse file needs only the space of its data"
  truncate -s 600M "$work/sparse"
  for at in $(seq 0 64 400); do echo x | dd of="$work/sparse" bs=1M seek="$at" conv=notrunc status=none; done
  as_user cp "$work/sparse" "$team"
  warm --wait 1m "$data/sparse"
  without_servers cmp "$data/sparse" "$work/sparse"
  rm "$data/sparse"
}

broken_cache_gives_misses() {
  local file
  say "a corrupt cache"
  for file in "$disk"/cache/*/*.data; do dd if=/dev/urandom of="$file" bs=4096 seek=3 count=100 conv=notrunc status=none; done
  compare
  warned_once 'checksum'
  fill
  compare_from_cache
  say "a deleted cache"
  remount
  rm -r "$disk/cache"
  compare
  warned_once ''
  fill
  compare_from_cache
  say "a cache that others could read"
  unmount_cached
  chmod 755 "$disk"/cache/*
  mount_cached
  compare
  warned_once 'mode 0700'
  [ "$(figure hits)" = 0 ] || die "it was used"
  chmod 700 "$disk"/cache/*
  say "a cache that another process holds"
  unmount_cached
  exec 4<"$disk/cache/dfs-cache-0/.lock"
  flock 4
  mount_cached 4<&-
  compare
  warned_once 'another mount uses it'
  exec 4<&-
  within 10 "the cache is taken over" warm --check "$data"
  say "a missing cache, and one on dfs"
  remount "cachedir=$disk/no/disk"
  compare
  warned_once 'does not exist'
  fails_with 'is not usable' warm "$data"
  fails_with 'is not usable' warm --evict "$data"
  mkdir "$work/third"
  DFS_STATE_DIR=$work/cluster/credentials/mount env -u DFS_CREDENTIAL "$bin/dfs-fuse" --master "$master" -o "cachedir=$disk/no/disk" \
    "$work/third" 2>"$work/said"
  umount "$work/third"
  grep 'warning: disk cache.*does not exist' "$work/said"
  remount "cachedir=$team/cache"
  compare
  warned_once 'FUSE'
}

used_at_most() { [ "$(du -s --block-size=1 "$disk/cache/dfs-cache-0" | cut -f1)" -le $(($1 << 20)) ]; }
free_at_least() { [ "$(df --output=avail -BM "$disk" | tr -dc 0-9)" -ge "$1" ]; }
cache_stays_within_its_space() {
  say "a data set of twice the cache's size"
  unmount_cached
  rm -r "$disk/cache"
  mount_cached cachesize=20MiB
  fails_with 'do not fit into a cache of 20.0 MiB' warm "$data"
  compare
  compare
  compare
  used_at_most 20 || die "the cache exceeds its size"
  [ "$(figure hit_bytes)" -gt $((20 << 20)) ] || die "two passes had only $(figure hit_bytes) bytes of hits"
  say "warming replaces other data, not its own"
  warm "$data/small"
  head -c 16M /dev/urandom | as_user tee "$team/other" >/dev/null
  warm --wait 1m "$data/other" "$data/small"
  rm "$team/other"
  say "a disk that others fill"
  remount
  fill
  fails_with 'No space' dd if=/dev/zero of="$disk/other" bs=1M
  within 10 "the cache has made room" free_at_least 30
  compare
  within 10 "the cache warns" grep 'must stay free' "$work/client/log"
  warned_once 'must stay free'
  rm "$disk/other"
}

is_bypassed() { compare && figure problem | grep 'too slow'; }
slow_cache_is_bypassed() {
  say "a disk that stops responding"
  remount
  fill
  sync --file-system "$disk"
  drop_pages "$disk/cache"
  throttle client 1 rbps 2000
  is_bypassed
  warned_once 'too slow'
  fails_with 'disk of its cache does not respond' "$bin/dfs-fuse" --restart "$cached"
  compare
  throttle client 1 rbps 0
  within 60 "the cache is used again" is_working
  compare_from_cache
}
is_working() { [ "$(figure problem)" = null ]; }

faults() {
  start
  make_files 40 100
  mount_cached
  warm_reports
  broken_cache_gives_misses
  cache_stays_within_its_space
  slow_cache_is_bypassed
}

# numbered write|read FILES: each file holds its own number. They are read in a shuffled order, past the page cache.
numbered() {
  as_user /usr/bin/python3 -c 'import concurrent.futures, os, random, sys
action, top, count = sys.argv[1], sys.argv[2], int(sys.argv[3])
def handle(numbers):
    for number in numbers:
        path, text = f"{top}/{number // 1000}/{number}", b"%100d" % number
        file = os.open(path, os.O_WRONLY | os.O_CREAT if action == "write" else os.O_RDONLY | os.O_DIRECT)
        assert os.write(file, text) if action == "write" else os.read(file, 4096) == text, path
        os.close(file)
numbers = list(range(count))
if action == "write":
    [os.mkdir(f"{top}/{directory}") for directory in range((count + 999) // 1000)]
else:
    random.shuffle(numbers)
with concurrent.futures.ThreadPoolExecutor(8) as pool:
    list(pool.map(handle, [numbers[start:start + 1000] for start in range(0, count, 1000)]))' "$1" "$3" "$2"
}
names() {
  local count=${1:-140000} began
  DISK_MIB=2000 start -o writebehind
  numbered write "$count" "$team"
  within 1800 "all chunks are finalized" status_is '.chunks_open == 0'
  mount_cached
  numbered read "$count" "$data"
  warm "$data"
  began=$SECONDS
  sends_at_most $((count / 200)) numbered read "$count" "$data"
  echo "second pass: $((SECONDS - began)) s, $(figure hits) hits, client memory: $(ps -o rss= -p "$(cat "$work/client/pid")") KiB"
  [ "$(figure hits)" -ge "$count" ] || die "the cache has not served every file"
}

"$@"
