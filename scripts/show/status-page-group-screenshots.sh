#!/usr/bin/env bash
# Saves screenshots of a group of three masters in docs/img: the leader, a follower, and the leader with one master down.
# OUT=DIR saves them elsewhere.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
set -o pipefail
[ "$(id -u)" = 0 ] || die "run as root: it mounts a file system"
need_packages fuse3 jq e2fsprogs pngquant
"$root/scripts/test-gateway.sh" prepare
[ -x "$bin/dfs" ] || build_release
out=${OUT:-$root/docs/img}
mkdir -p "$out"

# shot NAME MASTER HEIGHT TEXT: saves the master's page once it shows the text.
shot() {
  "$root/target/tools/gateway/bin/python" "$root/tests/gateway/pageshot.py" "http://$(dev admin "$2")/" 1100 "$3" "document.body.innerText.includes('$4')" |
    pngquant 128 - >"$out/$1.png"
  echo "$out/$1.png"
}
first_with_role() { status | jq -r --arg role "$1" 'first(.group.masters[] | select(.role == $role)).name'; }

start_cluster_apart --masters 3 --servers 3 --replicas 2
wait_status "three chunk servers" 30 '.servers_up == 3'
leader=$(first_with_role leader)
follower=$(first_with_role follower)
shot status-leader "$leader" 700 "Failures tolerated: 1"
shot status-follower "$follower" 700 "via $follower"
dev kill "$follower"
shot status-master-down "$leader" 800 "Master $follower is down"
