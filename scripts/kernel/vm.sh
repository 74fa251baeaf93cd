#!/usr/bin/env bash
# Runs a command as root under Debian 12's kernel in qemu, and exits with the command's status.
# The guest sees this machine's files through a private overlay, has an empty ext4 at $TMPDIR, and has no network device.
# Usage: scripts/kernel/vm.sh COMMAND [ARGUMENT...]
#   VM_LIMIT   seconds until the guest is killed (default 1500)
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
set -o pipefail
[ $# -gt 0 ] || die "usage: scripts/kernel/vm.sh COMMAND [ARGUMENT...]"
[ "$(uname -m)" = x86_64 ] || die "needs an x86-64 machine: the guest runs this machine's programs"
# Guests may start together; only one may install and download.
mkdir -p "$root/target"
exec {lock}>"$root/target/kernel.lock"
flock "$lock"
need_packages qemu-system-x86 busybox-static cpio kmod e2fsprogs

series=6.1
modules=(virtio_pci virtio_blk 9pnet_virtio 9p overlay fuse loop ext4 xfs nfsd nfsv3 nfsv4)
kernel=$root/target/kernel-$series-$(cksum <<<"${modules[*]}" | cut -d ' ' -f 1)
limit=${VM_LIMIT:-1500}
work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-vm.XXXXXX")
trap 'rm -rf "$work"' EXIT

# Unpacks the kernel and the needed modules. Installing the package would change how this machine boots.
fetch_kernel() {
  local package release module
  flock --close /run/dfs-packages.lock apt-get update -q >/dev/null
  package=$(apt-cache pkgnames "linux-image-$series." | grep -E '[0-9]-amd64$' | sort -V | tail -n 1) ||
    die "apt has no Linux $series package: run this on Debian 12"
  release=${package#linux-image-}
  say "downloading $package"
  chown _apt "$work"
  (cd "$work" && apt-get download -qq "$package")
  dpkg-deb -x "$work"/*.deb "$work/package"
  depmod -b "$work/package" "$release"
  mkdir -p "$work/kernel/modules"
  cp "$work/package/boot/vmlinuz-$release" "$work/kernel/vmlinuz"
  modprobe -d "$work/package" -S "$release" --show-depends -a "${modules[@]}" | awk '$1 == "insmod" && !seen[$2]++ { print $2 }' |
    while read -r module; do
      cp "$module" "$work/kernel/modules/"
      basename "$module"
    done >"$work/kernel/modules/order"
  mv -T "$work/kernel" "$kernel"
}

[ -d "$kernel" ] || fetch_kernel
flock --unlock "$lock"
mkdir -p "$work/initramfs/bin"
cp /bin/busybox "$work/initramfs/bin/"
cp -r "$kernel/modules" "$work/initramfs/"
cp "$root/scripts/kernel/init.sh" "$work/initramfs/init"
echo "cd ${PWD@Q} && ${*@Q}" >"$work/initramfs/command"
(cd "$work/initramfs" && find . | cpio --quiet -o -H newc) >"$work/initrd"
truncate -s 64G "$work/scratch"
mkfs.ext4 -q -m 0 -E lazy_journal_init=1 "$work/scratch"

# Turns off kernel features that are slow to emulate.
faster='mitigations=off tsc=reliable cryptomgr.notests init_on_alloc=0 clearcpuid=rep_good norandmaps nokaslr'
# With -icount, the clock of a busy guest follows its instruction count, so slow emulation does not expire leases.
# The serial ports carry the kernel log, the command's output and its exit status.
timeout --foreground --kill-after=10 "$limit" qemu-system-x86_64 -accel tcg -icount shift=1 -cpu Westmere -smp 1 -m 4G \
  -nodefaults -nic none -display none -no-reboot \
  -kernel "$kernel/vmlinuz" -initrd "$work/initrd" \
  -append "console=ttyS0 quiet panic=-1 oops=panic no_timer_check $faster" \
  -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap \
  -drive "file=$work/scratch,format=raw,if=virtio,cache=unsafe" \
  -serial "file:$work/console" -serial stdio -serial "file:$work/status" </dev/null || echo "qemu exited with status $?" >&2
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
