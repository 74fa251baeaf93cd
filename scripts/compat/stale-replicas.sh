#!/usr/bin/env bash
# Opens a cluster in which release 0.4.0 left stale replicas with correct checksums. Without any command, events must name every
# affected file, and every replica must end up with the acknowledged bytes.
# Usage: scripts/compat/stale-replicas.sh check|record     Record with DFS_BIN set to the programs of 0.4.0.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
[[ $* =~ ^(check|record)$ ]] || die "usage: scripts/compat/stale-replicas.sh check|record"
# shellcheck source=scripts/compat/replicas.sh
. "$(dirname "$0")/replicas.sh"
need_packages iproute2 xz-utils
# A group's log holds the addresses of its masters. In a network namespace, their ports are always free.
[ -n "${DFS_COMPAT_NETNS:-}" ] || DFS_COMPAT_NETNS=1 exec unshare --net "$0" "$@"
ip link set lo up
fixture=$root/tests/fixtures/0.4.0/stale-replicas.tar.xz

record() {
  start_test_cluster --base-port 9400
  create_outage_files missed
  wait_until_idle
  outage missed cs1 "$bin"
  read_replicas
  [ "$(cut -d ' ' -f 1 "$work/stale" | uniq)" = cs1 ] || die "expected stale replicas on cs1 alone, but found: $(<"$work/stale")"
  step "cs1 has $(wc -l <"$work/stale") stale replicas"
  dev down
  cd "$work"
  cut -d ' ' -f 2 stale >stale-files
  jq '.mount = null' cluster/dev.json >dev.json
  mv dev.json cluster/
  find cluster/{master*/log,cs*/disk} -type f -exec fallocate --dig-holes {} \;
  tar -cSJf "$fixture" --sort=name cluster/{dev.json,master?,cs?,run/*.addr,admin.credential,credentials} expected stale-files
}

names_every_stale_file() {
  local events name
  events=$(differences)
  while read -r name; do [[ $events = *"/data/$name"* ]] || return 1; done <"$work/stale-files"
}

check() {
  work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs.XXXXXX")
  mnt=$work/mnt data=$work/mnt/data expected=$work/expected
  trap stop_cluster EXIT
  tar -xJf "$fixture" -C "$work"
  [ -s "$work/stale-files" ] || die "the fixture lists no stale replica"
  dev up --mount "$mnt" >/dev/null
  master=$(dev addr)
  within 300 names_every_stale_file ||
    die "after 300 s, replicas-differ events do not name all of:"$'\n'"$(cat "$work/stale-files" && differences)"
  differences
  # An event can precede its repair.
  for _ in 1 2 3; do
    read_replicas
    [ -s "$work/stale" ] || break
  done
  assert_no_stale_replica
}

"$1"
