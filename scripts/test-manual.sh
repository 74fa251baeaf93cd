#!/usr/bin/env bash
# Runs the shell examples of the README and the guide in containers that boot systemd on a private network, and checks the links of
# all pages. Needs root, /dev/fuse and loop devices. DFS_BIN selects the binaries. CONTRIBUTING.md describes the examples' notation.
# Usage: scripts/test-manual.sh
#        scripts/test-manual.sh check            only check links and that every example is covered
#        scripts/test-manual.sh update PAGE...   also replace the sample output on these pages
#        scripts/test-manual.sh only PAGE...     run only these pages, after install.md if they use its cluster
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/machines.sh
. "$(dirname "$0")/machines.sh"
[[ ${1:-} =~ ^(|check|update|only)$ ]] || die "usage: scripts/test-manual.sh [check | update PAGE... | only PAGE...]"
need_packages python3
runner=$root/scripts/test-manual.py
[ "${1:-}" != check ] || exec python3 "$runner"
[ "$(id -u)" = 0 ] || die "run as root: the test boots containers"
need_packages acl curl jq openssl e2fsprogs xfsprogs util-linux rsync restic
need_fuse
build_daemons --bin dfs-gateway
make_tree
# The examples use no packages, and a concurrent scripts/package.sh replaces their directory.
packages=$root/target/systemd/no-packages
mkdir -p "$packages"

# add_disk HOST DEVICE [MKFS...]: gives the host a block device, which that command formats.
add_disk() {
  local image=$work/$1/${2##*/}.img loop held
  truncate -s 4G "$image"
  [ $# = 2 ] || "${@:3}" "$image"
  loop=$(losetup --find --show "$image")
  # Detaching an open device is deferred, so it disappears however this script ends.
  # shellcheck disable=SC2034
  exec {held}<"$loop"
  losetup --detach "$loop"
  on "$1" mknod "$2" b "$(stat -c %Hr "$loop")" "$(stat -c %Lr "$loop")"
}

start_machines master1 chunk{1..4} client{1,2} laptop master{2,3}
for host in chunk{1..4}; do on "$host" umount /srv/dfs/disk1; done
for host in chunk{1..3}; do add_disk "$host" /dev/sdb1; done
# The manual converts this disk to XFS.
add_disk chunk4 /dev/sdb1 mkfs.ext4 -q -F -m 0
on chunk4 sh -ec 'mount /dev/sdb1 /srv/dfs/disk1; echo "/dev/sdb1 /srv/dfs/disk1 ext4 nofail 0 0" >>/etc/fstab'
add_disk chunk2 /dev/sdc1 mkfs.xfs -q
add_disk chunk4 /dev/sdc1 mkfs.xfs -q
add_disk chunk4 /dev/sdd1 mkfs.xfs -q
add_disk laptop /dev/sdb1 mkfs.ext4 -q -F -m 0
on laptop mount /dev/sdb1 /var/tmp
install -t "$work/laptop/root/usr/bin" "$bin"/dfs{,-master,-chunkserver,-fuse,-gateway}
install -m 644 -t "$work/laptop/root/usr/lib/systemd/system" "$root"/packaging/systemd/dfs-mirror@.*

# add_programs HOST PATH...: copies programs and their libraries from this machine.
add_programs() {
  local libraries
  mapfile -t libraries < <(ldd "${@:2}" | awk '$2 == "=>" { sub("^/lib", "/usr/lib", $3); print $3 }' | sort -u)
  tar -chP "${@:2}" /usr/lib/ssl/openssl.cnf "${libraries[@]}" | on "$1" tar -xP --skip-old-files
}

# The minimal Debian tree lacks these programs and the name localhost.
add_programs laptop /usr/bin/{rsync,restic}
for host in chunk{1..4}; do add_programs "$host" /usr/sbin/mkfs.xfs; done
hosts=()
for host in "${machines[@]}"; do
  add_programs "$host" /usr/bin/{curl,jq,openssl,setfacl}
  echo "127.0.0.1 localhost" >>"$work/$host/root/etc/hosts"
  hosts+=("$host=${leader[$host]}")
done
python3 "$runner" --bin "$bin" --hosts "${hosts[@]}" "--${1:-update}" "${@:2}"
