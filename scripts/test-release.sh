#!/usr/bin/env bash
# Tests the files that scripts/release.sh has made. Needs root, /dev/fuse and an amd64 machine.
# Usage: scripts/test-release.sh [files | debian11 | arm64 | exchange]     Default: all
#   files      the checksums, the chart's version, and the programs in the image of each architecture
#   debian11   three Debian 11 machines under systemd, installed from the Debian packages, the tarball and the RPM packages
#   arm64      the Debian packages under systemd on an emulated Debian 11 machine with Linux 5.10
#   exchange   one cluster's disks on this machine, then on arm64 with 16 KiB pages, and here again
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/release/toolchain.sh
. "$root/scripts/release/toolchain.sh"
set -o pipefail
umask 022
cd "$root"
[[ $* =~ ^(|files|debian11|arm64|exchange)$ ]] || die "usage: scripts/test-release.sh [files | debian11 | arm64 | exchange]"
[ "$(id -u)" = 0 ] || die "run as root: it boots machines"
dist=$root/target/dist
[ -e "$dist/SHA256SUMS" ] || die "there is no release in $dist: run scripts/release.sh"
need_packages jq fuse3 iproute2
need_fuse
unset DFS_MASTER DFS_CREDENTIAL DFS_TEST_SMALL_SEGMENTS

# Sets $share to a directory with the release and the job, which goes away with the caller's shell.
make_share() {
  share=$(mktemp -d /var/tmp/dfs-release-test.XXXXXX)
  trap 'rm -rf --one-file-system "$share"' EXIT
  chmod 755 "$share"
  cp -r "$dist" scripts/release/job.sh "$share/"
}

test_files() {
  local version architecture manifest
  need_packages qemu-user-static
  make_share
  cd "$share"
  (cd dist && sha256sum --check --quiet --strict SHA256SUMS && diff <(cut -c 67- SHA256SUMS | sort) <(find . -type f ! -name SHA256SUMS -printf '%P\n' | sort))
  grep -q '^fuser .* MIT$' dist/DEPENDENCIES.txt
  version=$(tar -xOf dist/dfs-csi-*.tgz dfs-csi/Chart.yaml | sed -n 's/^version: //p')
  tar -xf "dist/dfs-csi-$version-image.tar"
  blob() { echo "blobs/sha256/${1#sha256:}"; }
  for architecture in amd64 arm64; do
    manifest=$(jq -er --arg it $architecture '.manifests[] | select(.platform.architecture == $it).digest' \
      "$(blob "$(jq -er '.manifests[0].digest' index.json)")")
    mkdir $architecture
    tar -xf "$(blob "$(jq -er '.layers[0].digest' "$(blob "$manifest")")")" -C $architecture
    cp "/usr/bin/qemu-$(machine_of $architecture)-static" $architecture/qemu
    chroot $architecture /qemu /bin/sh -c 'test -d /tmp'
    for program in dfs dfs-fuse dfs-csi; do
      [ "$(chroot $architecture /qemu /usr/bin/$program --version)" = "$program $version" ] || die "$program does not run in the $architecture image"
    done
  done
}

test_debian11() {
  local suite=bullseye name
  export DFS_PACKAGES=$dist
  # shellcheck source=scripts/machines.sh
  . scripts/machines.sh
  inside+=,acl
  make_tree
  start_machines deb tar rpm
  job() { on "$1" bash -s "${@:2}" <scripts/release/job.sh; }
  run() { on "$1" env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin sh -ec "$2"; }
  run deb 'dpkg -i /packages/*_amd64.deb >/dev/null; dfs setup master --replicas 2 --advertise deb'
  run tar 'umask 077; tar --no-same-permissions -xf /packages/dfs-*-linux-amd64.tar.gz -C /opt; /opt/dfs-*/install.sh master chunkserver client gateway'
  run rpm 'rpm --force-debian --nodeps -i /packages/*.x86_64.rpm'
  for name in tar rpm; do run deb 'dfs token create --role master' | run $name "dfs setup master --advertise $name --token-file -"; done
  for name in deb tar rpm; do run $name 'dfs setup chunkserver'; done
  for name in deb tar rpm; do run $name 'dfs setup client /mnt/dfs'; done
  run tar 'dfs setup gateway'
  job tar main_job /mnt/dfs/team
  reboot_machine tar
  await tar 60 "mount" test -d /mnt/dfs/team
  for name in deb tar rpm; do job $name verify /mnt/dfs/team; done

  say "an edited configuration, and an upgrade and a removal with the tarball"
  run tar 'echo "gc-delay = \"2h\"" >>/etc/dfs/master.toml; touch -d "2 seconds" /etc/dfs/master.toml; dfs setup master | grep "restart dfs-master"'
  run tar 'exec 3>/mnt/dfs/open; echo before >&3; /opt/dfs-*/install.sh master client 3>&- | grep "/mnt/dfs: restarted"; echo after >&3
    grep -q "^gc-delay" /etc/dfs/master.toml'
  [ "$(on deb cat /mnt/dfs/open | xargs)" = "before after" ] || die "a file that was open during the upgrade has changed"
  run tar 'umount /mnt/dfs; /opt/dfs-*/install.sh --remove gateway client chunkserver master tools; test -e /var/lib/dfs-master/cluster.json
    ! { find /usr/local ! -type d -path "*dfs*"; find /sbin/ -name "*.dfs"; } | grep .'
  run deb 'tar -xf /packages/dfs-*-linux-amd64.tar.gz -C /opt; /opt/dfs-*/install.sh client 2>&1 | grep "package dfs-tools is installed"'
  job deb verify /mnt/dfs/team
}

# on_arm64 KERNEL STEP ARGUMENT...
on_arm64() {
  local tree=$root/target/systemd/tree-bullseye-arm64
  if [ ! -d "$tree" ]; then
    rm -rf "$tree.new"
    debian_tree bullseye arm64 "$tree.new" systemd mount fuse3 acl mawk
    mv "$tree.new" "$tree"
  fi
  VM_KERNEL=$1 VM_ROOT=$tree VM_SHARE=$share VM_LIMIT=3000 scripts/kernel/vm.sh bash /run/share/job.sh "${@:2}"
}

test_arm64() {
  make_share
  on_arm64 5.10-arm64 set_up_alone /run/share/dist
}

test_exchange() {
  local size fsx=$root/target/tools/fsx-arm64
  [ -x "$fsx/bin/fsx" ] || (need_zig; need_standard_library arm64
    cargo-zigbuild install --debug --quiet --locked --target "$(rust_target arm64).$glibc_floor" --root "$fsx" fsx)
  make_share
  cp "$fsx/bin/fsx" "$share/"
  tar -xf "$dist"/dfs-*-linux-amd64.tar.gz -C "$share" --strip-components 1 --wildcards '*/bin/dfs*'
  mkdir "$share"/{samples,scratch}
  # Around the sizes of pages, of a packed chunk and of a request.
  for size in 1 4095 4097 16383 16385 65536 65537 1048577; do head -c $size /dev/urandom >"$share/samples/$size"; done
  head -c 5000001 /dev/urandom >"$share/samples/large"
  # The cluster has the same paths and ports on both machines.
  here() {
    # shellcheck disable=SC2016 # The inner shell expands them.
    PATH=$share/bin:$PATH TMPDIR=/run/scratch unshare --mount --net --pid --mount-proc --kill-child bash -ec '
      ip link set lo up; mount -t tmpfs tmpfs /run; mkdir /run/scratch; mount --bind "$0/scratch" /run/scratch
      bash "$0/job.sh" exchange "$0"; exit' "$share"
  }
  here
  on_arm64 6.12-arm64-16k large_pages /run/share | tee "$share/there"
  here | tee "$share/here"
  grep -qx 'aarch64 has read what x86_64 wrote' "$share/there" || die "arm64 did not read the files from amd64"
  grep -qx 'x86_64 has read what aarch64 wrote' "$share/here" || die "amd64 did not read the files from arm64"
}

if [ $# = 0 ]; then
  for part in files debian11 arm64 exchange; do "$0" $part; done
else
  say "release: $1"
  "test_$1"
  say "release: $1 passed in $SECONDS s"
fi
