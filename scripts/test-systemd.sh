#!/usr/bin/env bash
# From packages to a cluster of five machines that boot real systemd: a master, three chunk servers and a client on a
# private network. Installs, mounts by fstab and by a unit, copies a tree; kills daemons, reboots machines one by one,
# upgrades from the version before this one, converts the cluster to a secure one, and purges, and looks at the tree after each.
# Then RPM packages over what the purge left, upgrade and removal. Last, a new secure cluster comes from `dfs setup`, with a gateway.
# Mounts that systemd makes when somebody goes in have a machine of their own (test-automount.sh): it takes a kernel that has them.
# As root, with /dev/fuse.
# Usage: scripts/test-systemd.sh [prepare | five | group]
#   prepare: only the packages and the Debian tree. With those, five: only the five machines, which then upgrade from this
#   version to its next package revision; group: only test-systemd-group.sh, after a build of the previous release.
# DFS_BIN packs these programs instead of making a release build. For five and group, DFS_PACKAGES replaces target/packages.
. "$(dirname "$0")/lib.sh"
. "$(dirname "$0")/machines.sh"
. "$(dirname "$0")/systemd/gateway.sh"
. "$(dirname "$0")/systemd/setup.sh"
cd "$root"
[ "$(id -u)" = 0 ] || die "run as root: it boots machines"
need_packages procps util-linux
need_fuse
servers=(cs1 cs2 cs3)
# What makes the mount of fstab: at the boot, or when somebody goes in.
mount=mnt-dfs.${autofs:+auto}mount
begin=$(now_ms)
step() { say "$(($(now_ms) - begin)) ms: $*"; }

prepare() {
  make_tree
  scripts/package.sh 1
  scripts/package.sh 2 upgrade
  scripts/check-packages.sh
}
# The packages that are installed first, and those that replace them.
from=/packages/previous to=/packages
case ${1:-} in
  prepare) prepare; exit ;;
  five) from=/packages to=/packages/upgrade; [ -d "$packages/upgrade" ] || die "no packages: run it with prepare first" ;;
  group) scripts/package-previous.sh; exec scripts/test-systemd-group.sh ;;
  "")
    prepare
    scripts/package-previous.sh
    step "a machine whose mount is made when somebody goes in"; scripts/test-automount.sh
    step "a group of masters"; scripts/test-systemd-group.sh ;;
  *) die "usage: scripts/test-systemd.sh [prepare | five | group]" ;;
esac
step "boot of five machines"
start_machines master "${servers[@]}" client

step "install"
master=$net.1:9400
on master sh -ec 'dpkg -i $0/dfs-master_*.deb $0/dfs-tools_*.deb >/dev/null
  # Releases up to 0.5.0 have no --open, and their open clusters listen on all addresses.
  mode=; if dfs-master init --help | grep -q -e --open; then mode=--open; fi
  runuser -u dfs-master -- dfs-master init $mode --data /var/lib/dfs-master --replicas 2
  rm -f /var/lib/dfs-master/listen
  systemctl enable --now --quiet dfs-master' $from
number=1
for server in "${servers[@]}"; do
  number=$((number + 1))
  on "$server" sh -ec "dpkg -i $from/dfs-chunkserver_*.deb >/dev/null
    chown dfs-chunkserver: /srv/dfs/disk1
    cat >/etc/dfs/chunkserver-a.toml <<T
master = '$master'
listen = '0.0.0.0:9720'
advertise = '$net.$number:9720'
disk = ['/srv/dfs/disk1']
T
    systemctl enable --now --quiet dfs-chunkserver@a"
done
on client sh -ec "dpkg -i $from/dfs-client_*.deb $from/dfs-tools_*.deb >/dev/null
  mkdir /mnt/dfs
  echo '$master /mnt/dfs dfs _netdev,nofail${autofs:+,x-systemd.automount} 0 0' >>/etc/fstab
  systemctl daemon-reload
  systemctl start $mount"
for server in "${servers[@]}"; do on "$server" systemctl show -P StatusText dfs-chunkserver@a; done
on master systemctl show -P StatusText dfs-master

up() { on client dfs --json --master "$master" status | jq -e '.servers_up == 3'; }
# After a kill or a reboot of the client nothing of it is in a cache.
same() { on client diff -r --no-dereference /root/share "${1:-/mnt/dfs}/share"; }

step "copy of a tree to the mount that fstab makes"
# Upgrades change the original. Text, programs and links: more would only take longer to compare.
on client sh -ec 'mkdir /root/share; cp -a /usr/share/doc /root/share'
on client sh -ec 'cp -a /root/share /mnt/dfs/share; sync /mnt/dfs/share; findmnt -n -t fuseblk.dfs /mnt/dfs; du -sh /mnt/dfs/share | cut -f 1
  find /mnt/dfs/share -type f | wc -l'
same

step "mount by a unit"
on client sh -ec "mkdir /mnt/unit
  printf 'master = \"%s\"\nmount-point = \"/mnt/unit\"\noptions = [\"noatime\"]\n' $master >/etc/dfs/fuse-b.toml
  systemctl enable --now --quiet dfs-fuse@b"
on client systemctl show -P StatusText dfs-fuse@b
on client findmnt -n -t fuseblk.dfs /mnt/unit
same /mnt/unit

pid() { on "$1" systemctl show -P MainPID "$2"; }
# back NAME UNIT PID: whether another process serves as this unit. One question: between two it could be between both.
back() {
  local now
  now=$(on "$1" systemctl show -p ActiveState,MainPID "$2" | sort | tr '\n' ' ')
  [[ $now =~ ^ActiveState=active\ MainPID=([1-9][0-9]*)\ $ ]] && [ "${BASH_REMATCH[1]}" != "$3" ]
}
for where in "master dfs-master" "cs1 dfs-chunkserver@a" "cs2 dfs-chunkserver@a" "cs3 dfs-chunkserver@a"; do
  read -r name unit <<<"$where"
  step "kill -9 of $unit on $name"
  old=$(pid "$name" "$unit")
  on "$name" kill -9 "$old"
  await - 60 "other $unit on $name" back "$name" "$unit" "$old"
  echo "serves again after $took ms"
  same
done

# The daemon is the child of the supervisor; both are in the mount unit's cgroup.
mount_daemon() { on client sh -ec 'for p in $(pgrep -x mount.dfs); do [ "$(ps -o ppid= -p $p | tr -d " ")" = 1 ] || echo $p; done'; }
# mounts DIR: ids of the mounts of dfs that are there, without going into it.
mounts() { on client findmnt -n -t fuseblk.dfs,fuse.dfs -o ID "$1" || true; }
# replaced DIR PID: another daemon serves it, and there is no second mount. Not by the mount's id, which the kernel gives again.
replaced() {
  local now
  now=$(mount_daemon)
  [[ $now =~ ^[0-9]+$ ]] && [ "$now" != "$2" ] && on client ls "$1" && [[ $(mounts "$1") =~ ^[0-9]+$ ]]
}
step "kill -9 of the mount's daemon on client"
old=$(mount_daemon)
on client grep -H mount "/proc/$old/cgroup" || true
on client sh -c "kill -9 $old"
# Programs go in all the while.
came_back() { on client ls /mnt/dfs/share && replaced /mnt/dfs "$old"; }
await - 20 "one new mount at /mnt/dfs" came_back
echo "the mount is back after $took ms"
[ "$took" -le 2000 ] || die "the mount was away for longer than 2 s"
same

step "kill -9 of dfs-fuse@b on client"
old=$(pid client dfs-fuse@b)
on client kill -9 "$old"
await - 20 "other dfs-fuse@b" back client dfs-fuse@b "$old"
echo "serves again after $took ms"
[ "$took" -le 2000 ] || die "the mount was away for longer than 2 s"
[ "$(mounts /mnt/unit | wc -l)" = 1 ] || die "not one mount at /mnt/unit: $(mounts /mnt/unit)"
same /mnt/unit

for name in master "${servers[@]}" client; do
  step "reboot of $name"
  reboot_machine "$name"
  echo "up again after $(($(now_ms) - begin)) ms"
  await - 60 "three servers" up
  same
done
# It is enabled.
await client 20 "mount of dfs-fuse@b" systemctl is-active dfs-fuse@b
same /mnt/unit
for name in master "${servers[@]}" client; do
  failed=$(on "$name" systemctl --failed --no-legend)
  [ -z "$failed" ] || die "$name: failed: $failed"
done

step "stop of dfs-fuse@b"
on client systemctl disable --now --quiet dfs-fuse@b
[ -z "$(mounts /mnt/unit)" ] || die "the mount is there after the stop"
[ "$(on client systemctl show -p ActiveState,Result dfs-fuse@b | sort | tr '\n' ' ')" = "ActiveState=inactive Result=success " ] ||
  die "the stop was not clean: $(on client systemctl status --no-pager dfs-fuse@b)"
# Empty, and nothing hangs there.
on client rmdir /mnt/unit
on client rm /etc/dfs/fuse-b.toml

# put NAME DIR PACKAGE...: installs or upgrades, with what $kind of packages is used.
put() {
  local files=("${@:3}")
  if [ "$kind" = deb ]; then
    on "$1" sh -ec "dpkg -i $(printf " $2/%s_*.deb" "${files[@]}") >/dev/null"
  else
    # Not by its dependencies: this is no system of RPM packages.
    on "$1" sh -ec "rpm -U --force-debian --nodeps $(printf " $2/%s-[0-9]*.rpm" "${files[@]}")"
  fi
}
# runs_installed NAME: both processes of a supervised mount run a binary that has not been replaced.
runs_installed() {
  [ "$(on client sh -ec 'for p in $(pgrep -x "$0"); do readlink /proc/$p/exe; done' "$1" | tr '\n' ' ')" = "/usr/bin/dfs-fuse /usr/bin/dfs-fuse " ]
}
# upgrade DIR: of the master, of each server, of the client. Between these both versions work together: files are written, and
# the tree is read.
upgrade() {
  local old server
  old=$(pid master dfs-master)
  put master "$1" dfs-master dfs-tools
  await - 60 "master of the new package" back master dfs-master "$old"
  between master
  for server in "${servers[@]}"; do
    old=$(pid "$server" dfs-chunkserver@a)
    put "$server" "$1" dfs-chunkserver dfs-tools
    await - 60 "server of the new package" back "$server" dfs-chunkserver@a "$old"
    await - 60 "three servers" up
    between "$server"
  done
  old=$(mount_daemon)
  put client "$1" dfs-client dfs-tools
  # The mount switches to the new binary, in the same processes.
  [ "$(mount_daemon)" = "$old" ] || die "the upgrade replaced the mount"
  await - 20 "the new binary in the client and its supervisor" runs_installed mount.dfs
  same
  on client sh -ec "umount /mnt/dfs; systemctl restart $mount"
  same
}
between() {
  on client sh -ec "mkdir -p /root/share/$kind; cp -a /usr/share/common-licenses /root/share/$kind/$1
    cp -a /root/share/$kind /mnt/dfs/share/; sync -f /mnt/dfs"
  same
}
# versions: of the master and the servers, each once.
versions() {
  {
    on client dfs --json --master "$master" status | jq -r .version
    on client dfs --json --master "$master" server list | jq -r '.servers[].version'
  } | sort -u | tr '\n' ' '
}
# purge COMMAND...: of a package and what it made, but not of what the cluster stored.
purge() {
  local name server left
  on client sh -ec "umount /mnt/dfs; systemctl stop $mount; $* dfs-client dfs-tools"
  for server in "${servers[@]}"; do on "$server" "$@" dfs-chunkserver dfs-tools; done
  on master "$@" dfs-master dfs-tools
  for name in master "${servers[@]}" client; do
    # shellcheck disable=SC2016
    left=$(on "$name" sh -c 'ls /usr/bin/dfs* /usr/sbin/*mount*.dfs /usr/lib/systemd/system/dfs* /etc/systemd/system/*.wants/dfs* \
      /etc/needrestart/conf.d/dfs* \
      /usr/lib/systemd/system-generators/dfs* /usr/lib/sysusers.d/dfs* /usr/lib/tmpfiles.d/dfs* /etc/dfs/master.toml; pgrep -a dfs || true' 2>/dev/null) || true
    [ -z "$left" ] || die "$name: left by the purge: $left"
  done
  on master test -e /var/lib/dfs-master/cluster.json || die "the purge took the cluster's names"
  on master test -e /var/lib/dfs-master/security/ca.key || die "the purge took the CA"
}

step "upgrade from $from"
kind=deb
before=$(versions)
upgrade $to
echo "from $before to $(versions)"
[[ ($from = /packages || "$before" != "$(versions)") && $(versions) != *' '*' ' ]] || die "not all went from one version to another"

mode_is() { [ "$(on master dfs --json status | jq -r .security.mode)" = "$1" ]; }
# refuses_plaintext: a tool without a credential is told to join.
refuses_plaintext() {
  local output
  if output=$(on client dfs --credential none --master "$master" status 2>&1); then die "the master served a stranger"; fi
  [[ $output == *"dfs join"* ]] || die "unexpected refusal: $output"
}
step "conversion to a secure cluster, without a restart"
old=$(mount_daemon)
on master dfs secure begin
await - 20 "mixed mode" mode_is mixed
join_machines master chunkserver "${servers[@]}"
join_machines master client client
join_machines master monitor client
await master 20 "end of the conversion" dfs secure finish
mode_is secure || die "the cluster is not secure"
refuses_plaintext
await - 20 "three servers" up
between secure
[ "$(mount_daemon)" = "$old" ] || die "the mount was restarted"

step "purge"
purge dpkg --purge

step "RPM packages, on machines without the users"
for name in master "${servers[@]}"; do
  # The files keep their numbers: who is made anew gets the same, being the only one.
  on "$name" sh -ec 'for user in dfs-master dfs-chunkserver; do ! getent passwd $user >/dev/null || userdel $user; done'
done
kind=rpm
put master /packages dfs-master dfs-tools
on master systemctl enable --now --quiet dfs-master
for server in "${servers[@]}"; do
  put "$server" /packages dfs-chunkserver dfs-tools
  on "$server" systemctl enable --now --quiet dfs-chunkserver@a
done
put client /packages dfs-client dfs-tools
on client sh -ec 'systemctl daemon-reload; systemctl start "$1"' - "$mount"
await - 60 "three servers" up
same
step "upgrade of RPM packages"
upgrade /packages/upgrade
step "removal of RPM packages"
purge rpm -e --force-debian

step "dfs setup: all roles on one machine"
test_setup_alone
step "dfs setup: further machines"
test_setup_others "${servers[@]}"
step "a client boots before its master"
test_boot_order
refuses_plaintext

# renewed ROLE COUNT GENERATION [NAME]: whether that many credentials have reached the key generation.
renewed() {
  on master dfs --json credential list |
    jq -e "[.credentials[] | select(.role == \"$1\" and .generation >= $3 and (.name | test(\"${4:-}\")))] | length == $2"
}
step "renewal of keys inside the units' sandboxes"
await master 20 "renewal by the master" sh -c 'journalctl -b -u dfs-master | grep "renewed this master"'
await - 20 "renewal by the chunk servers" renewed chunkserver 4 2
await - 20 "renewal by the fstab mounts" renewed client 2 2
on client sh -ec "umount /mnt/dfs
  printf 'master = \"master\"\nmount-point = \"/mnt/dfs\"\n' >/etc/dfs/fuse-b.toml
  systemctl start dfs-fuse@b"
generation=$(on master dfs --json credential list | jq '.credentials[] | select(.role == "client" and .name == "client").generation')
await - 20 "renewal by dfs-fuse@b" renewed client 1 $((generation + 1)) client
on client cmp /etc/os-release /mnt/dfs/os-release
step "an open file on dfs-fuse@b survives a package upgrade and kill -9 of the client"
old=$(pid client dfs-fuse@b)
on client sh -ec "exec 3</mnt/dfs/os-release
  dpkg -i /packages/upgrade/dfs-client_*.deb | grep -F '/mnt/dfs: restarted'
  kill -9 \$(pgrep -P $old)
  cmp /etc/os-release - <&3"
await - 20 "the new binary in the client and its supervisor" runs_installed dfs-fuse
[ "$(pid client dfs-fuse@b)" = "$old" ] || die "systemd restarted the unit"
on client systemctl stop dfs-fuse@b
[ -z "$(mounts /mnt/dfs)" ] || die "the mount is there after the stop"
on client systemctl start dfs-fuse@b
step "the gateway: installation, upgrade and purge"
test_gateway client
step "all passed"
