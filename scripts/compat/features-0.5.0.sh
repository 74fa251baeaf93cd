# Sourced by data.sh: stores the state that release 0.5.0 added, and verifies it by use. It is called like features-0.4.0.sh.
# shellcheck shell=bash disable=SC2154

# flip_block FILE OFFSET: adds the polynomial of CRC32C to the data, which changes no checksum.
flip_block() {
  perl -e 'open F, "+<", $ARGV[0] or die $!; seek F, $ARGV[1], 0; read F, $_, 5;
    seek F, $ARGV[1], 0; print F $_ ^ "\xf1\x76\xec\x05\x01"; close F or die $!' "$@"
}

# with_mount OPTIONS COMMAND...: runs the command in a second mount. $work/cache then has a copy of the stored disk cache.
# That is in memory, because a client bypasses a cache whose disk is slow or nearly full.
with_mount() (
  mkdir -p "$work/cluster/cache/$name" "$work/cache" "$work/second"
  trap 'cd /; umount -lq "$work/second" "$work/cache" || true' EXIT
  mount -t tmpfs none "$work/cache"
  cp -a "$work/cluster/cache/$name/." "$work/cache"
  dfs-fuse --master "$DFS_MASTER" "$work/second" -o "$1"
  cd "$work/second" || exit
  "${@:2}"
)
with_cache() { with_mount "credential=$work/cluster/admin.credential,cachedir=$work/cache" "$@"; }

fill_cache() {
  dfs warm --wait 3m "$name/cached"
  cd /
  umount "$work/second"
  cp -a "$work/cache/." "$work/cluster/cache/$name"
}

read_cache() {
  dfs warm --check "$name/cached"
  large_content | cmp - "$name/cached"
  dfs --json cache . | jq -e ".[0].hit_bytes >= $(large_content | wc -c)" >/dev/null || die "the disk cache did not serve $name/cached"
}

# Leaves a repaired conflict, whose rejected version is on cs2.
create_conflict() {
  local chunk
  mkdir "$dir/conflict"
  dfs goal set "$dir/conflict" 3
  large_content >"$dir/conflict/file"
  wait_status "finalized chunks" 180 '.chunks_open == 0'
  chunk=$(first_chunk "$dir/conflict/file")
  # A chunk file's data starts at 128 KiB.
  flip_block "$work/cluster/cs2/disk/chunks/${chunk:14}/$chunk.chunk" $(((128 << 10) + 4100))
  dfs scrub start --wait
  wait_status "repaired conflict" 60 '.comparison | .resolved > 0 and .unresolved == 0'
}

create_0_5_0() {
  local name=$1 dir=$mnt/$1 secrets=$work/cluster/secrets/$1
  large_content >"$dir/cached"
  create_conflict
  with_cache fill_cache

  install -d -m 750 -g 30002 "$dir/of-group"
  echo 'open by group' >"$dir/of-group/file"
  dfs token create --role client --name "$name-squashed" --squash 30001:30001,30002 |
    dfs join --token-file - --credential "$secrets/squashed.credential"
  dfs limit set --client "$name-squashed" --ops 7000
  dfs limit set --user 30001 --bytes 50MB/s

  # The client queues these changes, with reservations under the quota and with inherited ACLs.
  mkdir "$dir/queued"
  dfs quota set "$dir/queued" --inodes 1M
  setfacl -d -m u:1234:rwx "$dir/queued"
  mkdir "$dir/queued/tree"
  touch "$dir"/queued/tree/{1..100}
  setfacl -m g:5678:r "$dir/queued/tree/100"
  sync -f "$dir"
}

verify_0_5_0() {
  local name=$1 dir=$mnt/$1 secrets=$work/cluster/secrets/$1
  with_cache read_cache

  large_content | cmp - "$dir/conflict/file"
  prints 'cs2 (rejected)' dfs conflict list "$dir/conflict/file"
  dfs conflict export "$dir/conflict/file" --from cs2 --to "$work/rejected"
  flip_block "$work/rejected" 4100
  large_content | cmp - "$work/rejected"
  rm "$work/rejected"

  with_mount "credential=$secrets/squashed.credential" prints 'open by group' cat "$name/of-group/file"
  prints "[\"$name-squashed\",7000,null]" limits
  prints '[30001,null,50000000]' limits

  prints '"inodes": 101' dfs --json du "$dir/queued/tree"
  prints $'user:1234:rwx\ngroup::r-x\ngroup:5678:r--' getfacl -nE "$dir/queued/tree/100"
  echo "$name: disk cache, conflict, squashed groups, rate limits and queued changes work"
}

limits() { dfs --json limit list | jq -c '.limits[] | [.name // .subject.user, .rate.ops_per_s, .rate.bytes_per_s]'; }
