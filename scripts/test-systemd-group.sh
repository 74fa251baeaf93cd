#!/usr/bin/env bash
# Tests a group of masters from packages, on machines that boot systemd, while a workload that must see no error runs.
# m1 to m3 each run a master and a chunk server.
# Usage: scripts/test-systemd-group.sh [upgrade | growth]     Default: both, each on new machines.
#   upgrade: a rolling upgrade of a secure group of the previous release, with the state of scripts/compat/features.sh.
#   growth:  an open cluster grows to three masters and becomes secure. Then its leader is killed, and a master leaves and returns.
# Needs root, /dev/fuse and the packages from `scripts/test-systemd.sh prepare` and scripts/package-previous.sh.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/machines.sh
. "$(dirname "$0")/machines.sh"
[[ $* =~ ^(|upgrade|growth)$ ]] || die "usage: scripts/test-systemd-group.sh [upgrade | growth]"
if [ $# = 0 ]; then
  "$0" upgrade
  exec "$0" growth
fi
[ "$(id -u)" = 0 ] || die "run as root: the test boots containers"
[ -d "$packages/previous" ] || die "no packages: run scripts/test-systemd.sh prepare and scripts/package-previous.sh first"
need_packages curl jq util-linux
need_fuse
masters=(m1 m2 m3)
begin=$(now_ms)

step() { say "$(($(now_ms) - begin)) ms: $*"; }
# install_on HOST DIR PACKAGE...
install_on() { on "$1" sh -ec "dpkg -i $(printf " $2/%s_*.deb" "${@:3}") >/dev/null"; }
report() { on client dfs --json --master m1,m2,m3 "$@"; }
group_is() { report master list | jq -e "$1"; }
servers_up() { report status | jq -e '.servers_up == 3'; }
leader_name() { report master list | jq -er '.masters[] | select(.role == "leader").name'; }
# property HOST UNIT NAME
property() { on "$1" systemctl show -P "$3" "$2"; }
unit_is() { [ "$(property "$1" "$2" ActiveState)" = "$3" ]; }
# restarted HOST UNIT OLD_PID
restarted() { [[ $(property "$1" "$2" MainPID) != @(0|"$3") ]] && unit_is "$1" "$2" active; }

await_three_voters() {
  await - 60 "three healthy voters" group_is \
    '.serving and ([.masters[] | select(.role != "learner" and .up and (.catching_up | not))] | length == 3)'
}

# upgrade HOST DIR PACKAGE UNIT: installs the package, which restarts the unit.
upgrade() {
  local pid
  pid=$(property "$1" "$4" MainPID)
  install_on "$1" "$2" "$3"
  await - 60 "restart of $4 on $1" restarted "$1" "$4" "$pid"
  if on "$1" journalctl -b -u "$4" --no-pager | grep 'Failed with result'; then die "$4 on $1 did not restart cleanly"; fi
}

# join_group HOST ADDRESSES: adds a master to an open cluster.
join_group() {
  on "$1" runuser -u dfs-master -- dfs-master join --data /var/lib/dfs-master --master "$2"
  on "$1" systemctl enable --now --quiet dfs-master
}

# start_workload NAME: mounts /mnt/NAME by the address of m1 alone, and runs the workload there.
start_workload() {
  workload=$1
  on client mkdir "/mnt/$1" "/root/$1"
  on client mount -t dfs m1:9400 "/mnt/$1"
  on client systemd-run --quiet --unit "workload-$1" --remain-after-exit /root/workload.sh "/mnt/$1/$1" "/root/$1"
  check_workload
}
rounds() { on client cat "/root/$workload/rounds" 2>/dev/null || echo 0; }
workload_failed() { unit_is client "workload-$workload" failed; }
workload_passed() { [ "$(rounds)" -ge "$1" ] || workload_failed; }
workload_ended() { [ "$(property client "workload-$1" SubState)" != running ]; }

# Waits for further rounds of the current workload.
check_workload() {
  await - 60 "progress of the workload" workload_passed $(($(rounds) + 3))
  ! workload_failed || die "the workload failed: $(on client journalctl -u "workload-$workload" --no-pager)"
}

# stop_workload NAME: also unmounts.
stop_workload() {
  on client touch "/root/$1/stop"
  await - 60 "end of the workload" workload_ended "$1"
  unit_is client "workload-$1" active || die "the workload failed: $(on client journalctl -u "workload-$1" --no-pager)"
  on client umount "/mnt/$1"
  echo "workload $1: $(on client cat "/root/$1/rounds") rounds"
}

# start_chunkserver NUMBER
start_chunkserver() {
  on "m$1" chown dfs-chunkserver: /srv/dfs/disk1
  on "m$1" tee /etc/dfs/chunkserver-a.toml >/dev/null <<TOML
master = "$net.1:9400"
listen = "0.0.0.0:9720"
advertise = "$net.$1:9720"
disk = ["/srv/dfs/disk1"]
TOML
  on "m$1" systemctl enable --now --quiet dfs-chunkserver@a
}

upgrade_masters() {
  local host led
  for host in "${masters[@]}"; do
    led=$(leader_name)
    upgrade "$host" /packages dfs-master dfs-master
    if [ "$led" = "$host" ]; then
      on "$host" journalctl -b -u dfs-master --no-pager | grep 'handing over.*stopping' || die "$host stopped without a hand-over"
    fi
    await_three_voters
    check_workload
    echo "$host is upgraded; $(leader_name) leads"
  done
}

upgrade_chunkservers() {
  local host
  for host in "${masters[@]}"; do
    upgrade "$host" /packages dfs-chunkserver dfs-chunkserver@a
    await - 60 "three chunk servers" servers_up
    check_workload
  done
}

# features create|verify MOUNT NAME
features() {
  on client env DFS_MASTER=m1,m2,m3 AWS_ENDPOINT_URL=http://127.0.0.1:9000 DFS_WEBHDFS_URL=webhdfs://127.0.0.1:9870 \
    DFS_WEB_URL=http://127.0.0.1:8080 /root/features.sh "$@" /root/secrets
}
# Prints each version among the masters and the chunk servers once.
versions() { { report master list && report server list; } | jq -rs '[.[0].masters[], .[1].servers[] | .version] | unique | join(" ")'; }
# doctor_says PATTERN: runs the new dfs command on m1.
doctor_says() { { on m1 dfs doctor || true; } | grep -E "$1"; }
# expect_version PACKAGE_DIR
expect_version() {
  local expected
  expected=$(dpkg-deb --field "$1"/dfs-master_*.deb Version)
  [ "$(versions)" = "${expected%-*}" ] || die "the daemons have the versions '$(versions)' instead of ${expected%-*}"
}

start_previous_group() {
  local host number libraries
  # The minimal Debian tree lacks curl and jq.
  mapfile -t libraries < <(ldd /usr/bin/{curl,jq} | awk '$2 == "=>" { sub("^/lib", "/usr/lib", $3); print $3 }' | sort -u)
  tar -chP /usr/bin/{curl,jq} "${libraries[@]}" | on client tar -xP --skip-old-files
  for host in "${masters[@]}"; do install_on "$host" /packages/previous dfs-master dfs-chunkserver dfs-tools; done
  install_on client /packages/previous dfs-client dfs-gateway dfs-tools
  on m1 dfs cluster create --data /var/lib/dfs-master --replicas 2 --advertise m1 >/dev/null
  on m1 systemctl enable --now --quiet dfs-master
  join_machines m1 chunkserver "${masters[@]}"
  join_machines m1 client client
  join_machines m1 admin client
  on m1 dfs token create --role client | on client dfs join --token-file - --name gateway --credential /var/lib/dfs-gateway/client.credential
  join_machines m1 master m2 m3
  for host in m2 m3; do on "$host" systemctl enable --now --quiet dfs-master; done
  for number in 1 2 3; do start_chunkserver $number; done
  await_three_voters
  await - 60 "three chunk servers" servers_up
  on client sh -ec 'echo "master = \"m1,m2,m3\"" >/etc/dfs/gateway.toml; systemctl enable --now --quiet dfs-gateway'
}

test_upgrade() {
  local name
  step "a secure group of the previous release, with a gateway"
  start_previous_group
  expect_version "$packages/previous"
  start_workload old
  features create /mnt/old before
  compgen -G "$work/m?/disk/packs/*.pack" >/dev/null || die "the chunk servers wrote no packs"

  step "rolling upgrade of the masters"
  upgrade_masters
  install_on m1 /packages dfs-tools
  await - 30 "the roles of the old daemons in dfs doctor" doctor_says 'versions: [0-9.]+: chunk server m.*; [0-9.]+: dfs command, master m'
  step "rolling upgrade of the chunk servers"
  upgrade_chunkservers
  expect_version "$packages"

  step "the old mount, commands and gateway use the upgraded cluster"
  features verify /mnt/old before
  features create /mnt/old between

  step "upgrade of the client and the gateway"
  install_on client /packages dfs-client dfs-tools
  upgrade client /packages dfs-gateway dfs-gateway
  start_workload new
  stop_workload old
  for name in before between; do features verify /mnt/new $name; done
  on client diff -r /root/old/expected /mnt/new/old
  report fsck >/dev/null
  stop_workload new
}

test_growth() {
  local number host followers term pid code
  step "an open cluster with one master"
  install_on m1 /packages dfs-master
  on m1 runuser -u dfs-master -- dfs-master init --open --data /var/lib/dfs-master --replicas 2
  on m1 rm /var/lib/dfs-master/listen
  on m1 systemctl enable --now --quiet dfs-master
  for number in 1 2 3; do
    install_on "m$number" /packages dfs-chunkserver
    start_chunkserver $number
  done
  install_on client /packages dfs-client dfs-tools
  start_workload grown

  step "two masters join"
  for host in m2 m3; do
    install_on "$host" /packages dfs-master dfs-tools
    join_group "$host" m1
  done
  await_three_voters
  check_workload
  # On a follower's host, dfs finds the cluster without --master.
  on m3 dfs master list
  on m3 dfs status >/dev/null

  step "conversion to a secure cluster"
  install_on m1 /packages dfs-tools
  host=$(leader_name)
  mapfile -t followers < <(printf '%s\n' "${masters[@]}" | grep -vx "$host")
  on "$host" dfs secure begin
  await "$host" 20 "mixed mode" dfs credential list
  join_machines "$host" master "${followers[@]}"
  await "$host" 20 "join of all masters" dfs token create --role monitor --for 1s
  join_machines "$host" chunkserver "${masters[@]}"
  join_machines "$host" client client
  join_machines "$host" admin client
  await - 20 "end of the conversion" report secure finish
  await_three_voters
  check_workload

  step "kill -9 of the leader"
  host=$(leader_name)
  term=$(report master list | jq .term)
  pid=$(property "$host" dfs-master MainPID)
  on "$host" kill -9 "$pid"
  check_workload
  await - 60 "restart of the master on $host" restarted "$host" dfs-master "$pid"
  await_three_voters
  group_is ".term > $term" >/dev/null || die "there was no election"

  step "removal of m1, the only master that the client and the chunk servers were given"
  if [ "$(leader_name)" = m1 ]; then report master hand-over m2 >/dev/null; fi
  await - 20 "other leader than m1" group_is '.serving and .leader != 1'
  report master remove m1 >/dev/null
  await - 20 "clean exit of m1" unit_is m1 dfs-master inactive
  check_workload
  # As at the next boot. A unit that systemd keeps restarting never reaches the state `failed`.
  if on m1 systemctl start dfs-master 2>/dev/null; then die "the removed master started"; fi
  await - 10 "end of the attempts to start m1" unit_is m1 dfs-master failed
  [ "$(property m1 dfs-master NRestarts)" = 0 ] || die "systemd restarted the removed master"
  [ "$(property m1 dfs-master ExecMainStatus)" = 2 ] || die "the removed master did not exit with 2"

  step "m1 joins again with an empty directory"
  on m1 find /var/lib/dfs-master -mindepth 1 -delete
  join_machines client master m1
  on m1 systemctl start dfs-master
  await_three_voters
  check_workload

  step "a new mount finds the lock and everything that the workload wrote"
  on client sh -ec 'mkdir /mnt/check; echo "m1,m2,m3 /mnt/check dfs _netdev,nofail 0 0" >>/etc/fstab; mount /mnt/check'
  code=0
  on client flock --nonblock --conflict-exit-code 75 /mnt/check/grown/journal true || code=$?
  [ $code = 75 ] || die "the workload lost its lock: flock exited with $code"
  stop_workload grown
  on client diff -r /root/grown/expected /mnt/check/grown
  on client umount /mnt/check
}

step "boot of four machines"
start_machines "${masters[@]}" client
install "$root/scripts/systemd/workload.sh" "$root/scripts/compat/features.sh" "$work/client/root/root/"
"test_$1"
step "all passed"
