#!/usr/bin/env bash
# Runs a command as root under one of Debian's kernels in qemu, and exits with the command's status.
# The guest sees its root through a private overlay, has an empty ext4 at $TMPDIR, and has no network device.
# Usage: scripts/kernel/vm.sh COMMAND [ARGUMENT...]
#   VM_KERNEL  5.10, 6.1 (default), 5.10-arm64, or 6.12-arm64-16k, which has 16 KiB pages
#   VM_ROOT    a Debian tree of the kernel's architecture, whose systemd then boots. Default: this machine's files, without systemd
#   VM_SHARE   a directory that the guest can write, at /run/share
#   VM_LIMIT   seconds until the guest is killed (default 1500)
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
# shellcheck source=scripts/debian.sh
. "$root/scripts/debian.sh"
set -o pipefail
[ $# -gt 0 ] || die "usage: scripts/kernel/vm.sh COMMAND [ARGUMENT...]"
series=${VM_KERNEL:-6.1}
case $series in
  5.10) suite=bullseye flavour=amd64 ;;
  6.1) suite=bookworm flavour=amd64 ;;
  5.10-arm64) suite=bullseye flavour=arm64 ;;
  6.12-arm64-16k) suite=trixie flavour=arm64-16k ;;
  *) die "unknown kernel $series: use 5.10, 6.1, 5.10-arm64 or 6.12-arm64-16k" ;;
esac
architecture=${flavour%%-*}
[ -n "${VM_ROOT:-}" ] || [ "$architecture" = "$(dpkg --print-architecture)" ] || die "$series cannot run this machine's programs: set VM_ROOT"

# Turns off kernel features that are slow to emulate.
parameters='quiet panic=-1 oops=panic mitigations=off cryptomgr.notests init_on_alloc=0 norandmaps nokaslr'
modules=(virtio_pci virtio_blk virtio_console 9pnet_virtio 9p overlay fuse loop ext4 xfs nfsd nfsv3 nfsv4 tun sch_ingress cls_u32 act_mirred
  dm_crypt xts ecb cbc cts aes_generic algif_skcipher btrfs)
work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-vm.XXXXXX")
trap 'rm -rf "$work"' EXIT
# Three ports carry the kernel log, the command's output and its exit status.
if [ "$architecture" = amd64 ]; then
  emulator=qemu-system-x86
  parameters+=' tsc=reliable no_timer_check clearcpuid=rep_good console=ttyS0 output=ttyS1 status=ttyS2'
  machine=(-cpu Westmere -serial "file:$work/console" -serial stdio -serial "file:$work/status")
else
  emulator=qemu-system-arm
  parameters+=' console=ttyAMA0 output=hvc0 status=hvc1'
  machine=(-machine virt -cpu neoverse-n1 -serial "file:$work/console" -device virtio-serial-pci
    -chardev 'stdio,id=output' -device 'virtconsole,chardev=output' -chardev "file,id=status,path=$work/status" -device 'virtconsole,chardev=status')
fi
[ -z "${VM_SHARE:-}" ] || machine+=(-virtfs "local,path=$VM_SHARE,mount_tag=share,security_model=none")
[ -z "${VM_ROOT:-}" ] || parameters+=' boot=systemd'
kernel=$root/target/kernel-$series-$(cksum <<<"${modules[*]}" | cut -d ' ' -f 1)
limit=${VM_LIMIT:-1500}

# Unpacks the kernel, the needed modules and busybox. Installing the package would change how this machine boots.
fetch_kernel() {
  local package release module base=$work/package
  package=$(debian_dependency $suite "$architecture" linux-image-$flavour linux-image-)
  release=${package#linux-image-}
  say "downloading $package"
  debian_unpack $suite "$architecture" "$base" "$package"
  debian_unpack bookworm "$architecture" "$work/busybox" busybox-static
  install -D "$base/boot/vmlinuz-$release" "$work/kernel/vmlinuz"
  install -D "$work/busybox/bin/busybox" "$work/kernel/initramfs/bin/busybox"
  [ -d "$base/lib/modules" ] || base+=/usr
  depmod -b "$base" "$release"
  mkdir "$work/kernel/initramfs/modules"
  modprobe -d "$base" -S "$release" --show-depends -a "${modules[@]}" | awk '$1 == "insmod" && !seen[$2]++ { print $2 }' |
    while read -r module; do
      xz --decompress --stdout --force "$module" >"$work/kernel/initramfs/modules/$(basename "$module" .xz)"
      basename "$module" .xz
    done >"$work/kernel/initramfs/modules/order"
  mv -T "$work/kernel" "$kernel"
}

# Guests may start together; only one may install and download.
mkdir -p "$root/target"
exec {lock}>"$root/target/kernel.lock"
flock "$lock"
need_packages $emulator cpio kmod e2fsprogs xz-utils
[ -d "$kernel" ] || fetch_kernel
flock --unlock "$lock"
cp -r "$kernel/initramfs" "$work/"
cp "$root/scripts/kernel/init.sh" "$work/initramfs/init"
directory=$PWD
[ -z "${VM_ROOT:-}" ] || directory=/
echo "cd ${directory@Q} && ${*@Q}" >"$work/initramfs/command"
(cd "$work/initramfs" && find . | cpio --quiet -o -H newc) >"$work/initrd"
truncate -s 64G "$work/scratch"
mkfs.ext4 -q -m 0 -E lazy_journal_init=1 "$work/scratch"

# With -icount, the clock of a busy guest follows its instruction count, so slow emulation does not expire leases.
timeout --foreground --kill-after=10 "$limit" "qemu-system-$(machine_of "$architecture")" -accel tcg -icount shift=1 -smp 1 -m 4G \
  -nodefaults -nic none -display none -no-reboot -kernel "$kernel/vmlinuz" -initrd "$work/initrd" -append "$parameters" \
  -virtfs "local,path=${VM_ROOT:-/},mount_tag=host,security_model=none,readonly=on,multidevs=remap" \
  -drive "file=$work/scratch,format=raw,if=virtio,cache=unsafe" "${machine[@]}" </dev/null || echo "qemu exited with status $?" >&2
if [ ! -s "$work/status" ]; then
  tail -n 60 "$work/console" >&2
  # No processor sets the top byte of EFLAGS, so this crash is the emulator's and says nothing about the command.
  if [ -z "${VM_REPEATED:-}" ] && grep -q 'double fault' "$work/console" && grep -qE 'EFLAGS: 0?[1-9a-f]' "$work/console"; then
    echo "qemu corrupted the guest's flags register; running the command once more" >&2
    rm -rf "$work"
    VM_REPEATED=1 exec "$0" "$@"
  fi
  die "the guest crashed or did not finish within $limit s; its kernel log is above"
fi
exit "$(tr -dc 0-9 <"$work/status")"
