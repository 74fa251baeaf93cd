#!/usr/bin/env bash
# Upgrades a running cluster of an earlier release, with overwrites that change no checksum. Then compares every replica's bytes.
# Usage: scripts/compat/upgrade.sh rolling|restart|diverged OLD_PROGRAMS_DIR
#   rolling:  the manual's rolling upgrade must leave no stale replica.
#   restart:  the same, but a server also restarts with its old program: once among old servers, and once among upgraded ones.
#   diverged: the old release leaves stale replicas, which the upgraded cluster must report and repair without a command.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
set -Eo pipefail
trap 'echo "${0##*/}: line $LINENO failed: $BASH_COMMAND" >&2' ERR
[[ $# = 2 && $1 =~ ^(rolling|restart|diverged)$ ]] || die "usage: scripts/compat/upgrade.sh rolling|restart|diverged OLD_PROGRAMS_DIR"
[ "$(id -u)" = 0 ] || die "run as root: the test writes as another user"
need_packages acl fuse3 jq python3 util-linux
need_fuse
export LC_ALL=C
umask 022
# `dfs dev` starts the daemons that are beside it, so $bin decides the release of each process.
scenario=$1 old=$(realpath "$2") new=$bin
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

clean_up() {
  local code=$?
  trap - ERR
  set +e
  touch "$expected.stop"
  # This also ends any write that hangs.
  dev kill mount 2>/dev/null
  wait
  (exit $code)
  stop_cluster
}

start_old_cluster() {
  local production=(--masters 3 --secure)
  bin=$old masters=(master1 master2 master3)
  [ "$("$old/dfs" --version)" != "dfs 0.2.0" ] || production=() masters=(master)
  # On a slow machine, the default repair delay would drop the replicas of the servers that read_replicas stops.
  start_cluster "${production[@]}" --tcp --servers 3 --replicas 3 -- master --close-after 5 --repair-delay 900
  data=$mnt/data expected=$work/expected
  trap clean_up EXIT
  # The user may have no access to the source tree.
  install "$root/scripts/compat/overwrite.py" "$work/"
  install -d -o $uid "$data" "$expected"
  setfacl -d -m u:5002:rx "$data"
  [ ${#production[@]} = 0 ] || dfs quota set "$data" --bytes 100G >/dev/null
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
has_three_voters() {
  dfs --json master list | jq -e '.serving and ([.masters[] | select(.role != "learner" and .up and (.catching_up | not))] | length == 3)'
}

upgrade_masters() {
  local name
  bin=$new
  for name in "${masters[@]}"; do
    step "upgrade of $name"
    dev stop "$name"
    dev start "$name"
    [ "$name" = master ] || within 120 has_three_voters || die "the group lacks a voter after the upgrade of $name"
    wait_status "three servers" 120 '.servers_up == 3'
    wait_for_writes
  done
}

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

verify_replicas() {
  read_replicas
  [ ! -s "$work/stale" ] || die "these replicas differ from the acknowledged data:"$'\n'"$(<"$work/stale")"
  dfs fsck
}

upgrade_under_writes() {
  local repaired
  create_files busy 4M
  create_outage_files upgrade-cs{1,2,3}
  [ "$scenario" != restart ] || create_outage_files restart-among-{old,new}
  wait_until_idle
  : >"$work/rounds"
  overwrite loop busy >>"$work/rounds" &
  writer=$!
  wait_for_writes

  upgrade_masters
  [ "$scenario" != restart ] || outage restart-among-old cs2 "$old"
  outage upgrade-cs1 cs1 "$new"
  outage upgrade-cs2 cs2 "$new"
  [ "$scenario" != restart ] || outage restart-among-new cs3 "$old"
  outage upgrade-cs3 cs3 "$new"
  touch "$expected.stop"
  wait "$writer" || die "the writer failed"

  verify_replicas
  repaired=$(differences)
  [ -z "$repaired" ] || die "the upgrade left stale replicas, which were repaired before the test read them:"$'\n'"$repaired"
}

names_every_stale_file() {
  local events name
  events=$(differences)
  while read -r _ name; do [[ $events = *"/data/$name"* ]] || return 1; done <"$work/stale"
}
replicas_are_current() { read_replicas && [ ! -s "$work/stale" ]; }

upgrade_diverged() {
  local server
  create_outage_files missed
  wait_until_idle
  outage missed cs1 "$old"
  read_replicas
  [ "$(cut -d ' ' -f 1 "$work/stale" | uniq)" = cs1 ] || die "expected stale replicas on cs1 alone, but found: $(<"$work/stale")"
  step "cs1 has $(wc -l <"$work/stale") stale replicas"

  upgrade_masters
  for server in "${servers[@]}"; do
    step "upgrade of $server"
    dev stop "$server"
    dev start "$server"
    wait_status "three servers" 120 '.servers_up == 3'
  done
  within 300 names_every_stale_file || die "after 300 s, replicas-differ events do not name all of:"$'\n'"$(cat "$work/stale" && differences)"
  differences
  # An event can precede its repair. verify_replicas reports any replica that stays stale.
  within 120 replicas_are_current || true
  verify_replicas
}

start_old_cluster
if [ "$scenario" = diverged ]; then upgrade_diverged; else upgrade_under_writes; fi
step "every replica has the acknowledged data"
