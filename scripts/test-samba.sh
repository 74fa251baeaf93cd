#!/usr/bin/env bash
# Tests the Samba recipe of docs/guide/samba-and-nfs.md, in private mount, network and PID namespaces. Needs root.
# Usage: scripts/test-samba.sh [TEST...]     A test is a class or method of scripts/reexport/check_samba.py. Default: all.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/reexport/lib.sh
. "$(dirname "$0")/reexport/lib.sh"

if [ $$ != 1 ] || [ -z "${SAMBA_TEST_STATE:-}" ]; then
  [ "$(id -u)" = 0 ] || die "run as root: the test mounts filesystems"
  need_fuse
  need_servers acl fuse3 iproute2 python3-impacket samba samba-vfs-modules smbclient
  [ -n "${DFS_BIN:-}" ] || build_for_tests
  state=$(mktemp -d)
  trap 'rmdir "$state"' EXIT
  DFS_BIN=$(realpath "$bin") SAMBA_TEST_STATE=$state unshare --net --pid --mount-proc --kill-child "$0" "$@"
  exit
fi

# Samba, the users and the credential keep their usual paths, but on private filesystems.
state=$SAMBA_TEST_STATE
mount -t tmpfs tmpfs "$state"
for dir in /etc /usr/local /var/lib; do
  mkdir -p "$state/upper$dir" "$state/work$dir"
  mount -t overlay -o "lowerdir=$dir,upperdir=$state/upper$dir,workdir=$state/work$dir" overlay $dir
done
mkdir -p /var/lib/dfs
for dir in /mnt /run /var/{cache,lib,log}/samba /var/lib/dfs; do mount -t tmpfs -o mode=755 tmpfs "$dir"; done
mkdir /run/samba /var/lib/samba/private
ip link set lo up

stop_export() {
  [ -z "${smbd:-}" ] || { kill -- "-$smbd" && wait "$smbd"; }
  [ -n "${passed:-}" ] || tail -n 20 /var/log/samba/log.* >&2
}
start_file_server rw

say "starting $(smbd --version)"
cp /usr/share/samba/smb.conf /etc/samba/
# smbclient can take locks only with SMB 1. All other connections use SMB 3.
smbd --foreground --option='server min protocol=NT1' </dev/null &
smbd=$!
timeout 60 sh -c 'until ss -Hltn sport = 445 | grep -q .; do sleep 0.1; done' || die "smbd did not listen within 60 s"

for file in /etc/samba/smb.conf /usr/local/sbin/link-snapshots /etc/cron.d/link-snapshots; do add_recipe $file; done
export PASSWD=test-password
chmod 755 /usr/local/sbin/link-snapshots
# smbpasswd reads its standard input only if it has no terminal.
printf '%s\n' $PASSWD $PASSWD | setsid --wait smbpasswd -a alice >/dev/null
printf '%s\n' $PASSWD $PASSWD | setsid --wait smbpasswd -a bob >/dev/null
smbcontrol smbd reload-config
smbclient //client1/projects -U alice -c ls

run_checks check_samba.py "$@"
passed=1
