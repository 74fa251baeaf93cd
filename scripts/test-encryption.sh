#!/usr/bin/env bash
# Runs the commands of docs/guide/encryption.md with real dm-crypt, on Debian 12 with systemd in qemu. Needs root.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/debian.sh
. "$root/scripts/debian.sh"
cd "$root"
[ "$(id -u)" = 0 ] || die "run as root: the guest's files must belong to root"
need_packages binutils
[ -n "${DFS_BIN:-}" ] || build_for_tests

packages=(systemd udev dbus mount fuse3 mawk procps curl jq cryptsetup-bin dmsetup lvm2 xfsprogs btrfs-progs e2fsprogs age)
tree=$root/target/systemd/tree-encryption-$(cksum <<<"${packages[*]}" | cut -d ' ' -f 1)
if [ ! -d "$tree" ]; then
  rm -rf "$tree.new"
  debian_tree bookworm "$(dpkg --print-architecture)" "$tree.new" "${packages[@]}"
  mv "$tree.new" "$tree"
fi

share=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-encryption.XXXXXX")
trap 'rm -rf "$share"' EXIT
mkdir "$share/bin"
for program in dfs dfs-master dfs-chunkserver dfs-fuse; do strip -o "$share/bin/$program" "$bin/$program"; done
cp -rt "$share" packaging/systemd packaging/etc scripts/kernel/encryption.sh docs/guide/encryption.md
VM_KERNEL=6.1 VM_ROOT=$tree VM_SHARE=$share VM_LIMIT=3000 scripts/kernel/vm.sh bash /run/share/encryption.sh
