#!/usr/bin/env bash
# Mounts that are made when somebody goes in, by systemd as fstab says, and by autofs. Their daemon is killed, programs go in at once,
# the machine is rebooted after that. One machine with a kernel of its own (user-mode Linux), since kernels of those that host containers often have
# no autofs. As root; installs what scripts/package.sh left in target/packages.
. "$(dirname "$0")/lib.sh"
. "$(dirname "$0")/machines.sh"
[ "$(id -u)" = 0 ] || die "run as root: it makes a machine's disk"
need_packages user-mode-linux e2fsprogs gcc libc6-dev
ls "$root"/target/packages/*.deb >/dev/null || die "no packages: scripts/package.sh makes them"
make_tree
image=$root/target/systemd/image

# make_image: the Debian tree with autofs and strace, modules of that kernel, and a unit that runs the script below at each boot.
make_image() {
  local at=$root/target/systemd/mounted
  truncate -s 4G "$image.new"
  mkfs.ext4 -q -F -d "$tree" "$image.new"
  mkdir -p "$at"
  mount -o loop "$image.new" "$at"
  trap 'umount -l "$root/target/systemd/mounted"' EXIT
  mkdir -p "$at/host" "$at/lib/modules"
  cp -a /usr/lib/uml/modules/* "$at/lib/modules/"
  cp /etc/resolv.conf "$at/etc/"
  chroot "$at" sh -ec 'apt-get update -q
    DEBIAN_FRONTEND=noninteractive apt-get install -yq --no-install-recommends autofs strace
    apt-get clean; rm -rf /var/lib/apt/lists/*' >"$image.log" 2>&1 || die "see $image.log"
  printf 'fuse\nautofs4\n' >"$at/etc/modules-load.d/dfs-test.conf"
  cat >"$at/etc/systemd/system/dfs-test.service" <<'T'
[Unit]
After=network-online.target
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'mount -t hostfs none /host -o / && exec bash "/host$DFS_TEST"'
T
  mkdir -p "$at/etc/systemd/system/multi-user.target.wants"
  ln -s ../dfs-test.service "$at/etc/systemd/system/multi-user.target.wants/"
  umount "$at"
  trap - EXIT
  mv "$image.new" "$image"
}
[ "$image" -nt "$tree.done" ] || make_image

work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-automount.XXXXXX")
machine=
over() {
  local code=$?
  trap - EXIT
  [ -z "$machine" ] || kill -9 -- "-$machine" 2>/dev/null || true
  [ $code = 0 ] || { tail -n 40 "$work/console" "$work/told" | sed 's/\x1b\[[0-9;]*m//g' >&2; }
  rm -rf "$work"
  exit $code
}
trap over EXIT
trap 'exit 130' INT TERM

# What the machine does, in its own words to $work/told. Its first boot ends with a reboot, its second with its end.
{
  echo "root=/host$root told=/host$work/told"
  cat <<'T'
exec >>"$told" 2>&1
set -eu
trap '[ $? = 0 ] || { echo failed; journalctl -b --no-pager -n 60; systemctl poweroff --force; }' EXIT
at=/mnt/dfs
# Not more than one is there, and somebody can read.
whole() {
  [ "$(timeout 60 cat $at/kept)" = kept ]
  [ "$(findmnt -n -t fuseblk.dfs,fuse.dfs -o ID $at | wc -l)" = 1 ] || { findmnt; echo "not one mount"; exit 1; }
}
if [ -e /root/rebooted ]; then
  whole
  echo "all passed"
  exec systemctl poweroff
fi
dpkg -i "$root"/target/packages/dfs-[!g]*.deb >/dev/null
runuser -u dfs-master -- dfs-master init --open --data /var/lib/dfs-master --replicas 1
install -d -o dfs-chunkserver /srv/dfs/disk1
printf '%s\n' 'master = "127.0.0.1:9400"' 'listen = "127.0.0.1:9720"' 'disk = ["/srv/dfs/disk1"]' >/etc/dfs/chunkserver-a.toml
systemctl enable --now --quiet dfs-master dfs-chunkserver@a
mkdir $at
echo "127.0.0.1:9400 $at dfs _netdev,nofail,x-systemd.automount 0 0" >>/etc/fstab
systemctl daemon-reload
systemctl start mnt-dfs.automount
echo kept >$at/kept
parent() { ps -o ppid= -p "$1" | tr -d ' '; }
# The daemon's parent is its supervisor, which nobody waits for.
daemon() {
  local p up
  for p in $(pgrep -x mount.dfs); do
    up=$(parent "$p")
    if [ -n "$up" ] && [ "$up" != 1 ] && [ "$(parent "$up")" = 1 ]; then echo "$p $up"; return; fi
  done
  return 1
}
for round in 1 2 3 4 5 6; do
  until found=$(daemon); do sleep 0.1; done
  read -r dies supervisor <<<"$found"
  # Who mounts in its place is held up, so that others come in between.
  strace -qq -f -e trace=mount -e inject=mount:delay_enter=300000 -o /dev/null -p "$supervisor" & traced=$!
  until grep -q 'TracerPid:.*[1-9]' "/proc/$supervisor/status"; do sleep 0.05; done
  kill -9 "$dies"
  # What a dead mount answers is an error; what comes next is whole.
  until [ "$(timeout 60 cat $at/kept 2>/dev/null)" = kept ]; do :; done
  sleep 1
  whole
  kill $traced 2>/dev/null || true
  wait $traced || true
  echo "round $round: one mount"
done
# By autofs, a directory of the cluster; and its supervisor leaves it to autofs, too.
mkdir $at/home
echo anna >$at/home/name
echo '/auto /etc/auto.dfs' >/etc/auto.master.d/dfs.autofs
echo 'home -fstype=dfs,noatime :127.0.0.1\:9400\:/home' >/etc/auto.dfs
systemctl restart autofs
[ "$(timeout 60 cat /auto/home/name)" = anna ]
kill -9 "$(for p in $(pgrep -x mount.dfs); do ! grep -qa /auto/home "/proc/$p/cmdline" || echo "$p"; done | tail -n 1)"
until [ "$(timeout 60 cat /auto/home/name 2>/dev/null)" = anna ]; do :; done
[ "$(findmnt -n -t fuseblk.dfs,fuse.dfs -o ID /auto/home | wc -l)" = 1 ]
echo "autofs: one mount"
touch /root/rebooted
exec systemctl reboot
T
} >"$work/inside"

gcc -O2 -Wall -shared -fPIC -o "$work/uml-xstate.so" "$root/scripts/kernel/uml-xstate.c"
begin=$(now_ms)
# Of the disk, what changes goes to a file of its own. Its log is its console.
LD_PRELOAD=$work/uml-xstate.so setsid linux.uml mem=1G "ubd0=$work/changes,$image" root=/dev/ubda rw con=null con0=null,fd:1 con1=null \
  systemd.setenv=DFS_TEST="$work/inside" umid="dfs-$$" uml_dir="$work" </dev/null >"$work/console" 2>&1 & machine=$!
until ! kill -0 $machine 2>/dev/null; do
  [ $(($(now_ms) - begin)) -lt $((${LIMIT:-900} * 1000)) ] || die "the machine did not come to its end in ${LIMIT:-900} s: it hangs at its reboot, if all rounds are there"
  sleep 0.5
done
machine=
cat "$work/told"
grep -qx 'all passed' "$work/told" || die "the machine ended before its time"
say "mounts by systemd: $((($(now_ms) - begin) / 1000)) s"
