# Sourced by upgrade.sh and stale-replicas.sh: overwrites that change no checksum, and a comparison of every replica's bytes.
# $data is a directory on the mount, and $expected is a local one with the acknowledged contents of its files.
# `dfs dev` starts the daemons that are beside it, so $bin decides the release of each process.
# shellcheck shell=bash disable=SC2154
set -Eo pipefail
trap 'echo "${0##*/}: line $LINENO failed: $BASH_COMMAND" >&2' ERR
[ "$(id -u)" = 0 ] || die "run as root: the test writes as another user"
need_packages acl fuse3 jq python3 util-linux
need_fuse
export LC_ALL=C
umask 022
servers=(cs1 cs2 cs3) uid=5001 writer=''

step() { echo "$SECONDS s: $*"; }
dfs() { "$bin/dfs" --master "$master" "$@"; }
# within SECONDS COMMAND...: repeats the command until it succeeds.
within() {
  local end=$((SECONDS + $1))
  until "${@:2}" >/dev/null; do
    [ $SECONDS -lt $end ] || return 1
    sleep 0.5
  done
}

# start_test_cluster [DFS_DEV_UP_OPTION...]
start_test_cluster() {
  # On a slow machine, the default repair delay would drop the replicas of the servers that read_replicas stops.
  start_cluster --masters 3 --secure --tcp --servers 3 --replicas 3 "$@" -- master --close-after 5 --repair-delay 900
  data=$mnt/data expected=$work/expected
  # The user may have no access to the source tree.
  install "$root/scripts/compat/overwrite.py" "$work/"
  install -d -o $uid "$data" "$expected"
  setfacl -d -m u:5002:rx "$data"
  dfs quota set "$data" --bytes 100G >/dev/null
  wait_status "three servers" 60 '.servers_up == 3'
}

# overwrite MODE PREFIX: runs overwrite.py on the files whose names start with the prefix.
overwrite() {
  local files=("$expected/$2"*) limit=300
  [ "$1" != loop ] || limit=0
  timeout --foreground $limit setpriv --reuid $uid --regid $uid --clear-groups \
    /usr/bin/python3 "$work/overwrite.py" "$1" "$data" "$expected" "${files[@]##*/}"
}

# chunks PREFIX FILTER: applies a jq filter to the array of these files' chunks.
chunks() {
  local file
  for file in "$expected/$1"*; do dfs --json file info "$data/${file##*/}"; done | jq -cse "[.[].chunks[]] | $2"
}

# create_files PREFIX LARGE_SIZE: adds packed and large files until each server is the primary of one.
create_files() {
  local n
  for n in {10..40}; do
    truncate -s 16K "$expected/$1-$n-small"
    truncate -s "$2" "$expected/$1-$n-large"
    chown $uid "$expected/$1-$n"-*
    overwrite all "$1-$n"
    if chunks "$1" 'map(.members[0].name) | unique | length == 3' >/dev/null; then return; fi
  done
  die "a server is the primary of none of the files $1-*"
}

# create_outage_files OUTAGE...: nothing writes to these files after their outage, because that would hide a stale block.
create_outage_files() {
  local outage
  for outage in "$@"; do
    create_files "$outage-open" 1200K
    create_files "$outage-finalized" 1200K
  done
}

wait_until_idle() {
  wait_status "finalized and fully replicated chunks" 300 \
    '.servers_up == 3 and .chunks_open == 0 and .chunks_recovering == 0 and .chunks_below_goal == 0'
}

has_written() {
  kill -0 "$writer" 2>/dev/null || die "the writer failed"
  [ "$(wc -l <"$work/rounds")" -ge "$1" ]
}
wait_for_writes() { [ -z "$writer" ] || within 180 has_written $(($(wc -l <"$work/rounds") + 3)) || die "the writer hangs"; }

# outage NAME SERVER PROGRAMS_DIR: overwrites the outage's files while the server is down, and starts it from these programs.
outage() {
  step "outage $1"
  overwrite first "$1-open"
  dev stop "$2"
  overwrite all "$1"
  wait_for_writes
  bin=$3 dev start "$2"
  wait_status "three servers" 120 '.servers_up == 3'
  # The next outage lasts until its writes are done, so it must not take away a chunk's last current replica.
  wait_status "full replication" 300 '.chunks_recovering == 0 and .chunks_below_goal == 0'
  # The next outage would backfill open chunks again, and so could replace a stale replica.
  within 120 chunks "$1" 'all((.open | not) and (.members | length == 3))' || die "the files $1-* were not finalized with three replicas"
  wait_for_writes
}

layout() { chunks '' 'map([.chunk, .version, (.members | map(.name) | sort)])'; }

# Reads all files from each server while the others are down. Writes "SERVER FILE" to $work/stale for each wrong replica.
read_replicas() {
  local server other before file
  : >"$work/stale"
  wait_until_idle
  before=$(layout)
  for server in "${servers[@]}"; do
    step "reading from $server alone"
    dev stop mount
    for other in "${servers[@]}"; do [ "$other" = "$server" ] || dev stop "$other"; done
    dev start mount
    timeout 300 cp -r "$data" "$work/read" || die "cannot read the files from $server"
    for file in "$expected"/*; do cmp -s "$file" "$work/read/${file##*/}" || echo "$server ${file##*/}" >>"$work/stale"; done
    rm -r "$work/read"
    for other in "${servers[@]}"; do [ "$other" = "$server" ] || dev start "$other"; done
    wait_until_idle
  done
  [ -s "$work/stale" ] || [ "$(layout)" = "$before" ] || die "replicas were replaced while they were compared: $(differences)"
}

# Prints the events about replicas with different contents.
differences() {
  dfs --json events -n 1000 |
    jq -r '.events | if length < 1000 then .[] | select(.kind == "replicas-differ").message else error("the event log is full") end'
}

assert_no_stale_replica() {
  [ ! -s "$work/stale" ] || die "these replicas differ from the acknowledged data:"$'\n'"$(<"$work/stale")"
  dfs fsck
  step "every replica has the acknowledged data"
}
