#!/usr/bin/env bash
# Builds the CSI driver's image in buildah's local storage. It has no base image: only dfs-csi, dfs-fuse, dfs, a shell for the chart's
# join step and probe, and their libraries. Those are this machine's, or Debian 12's for programs of another architecture.
# Usage: scripts/build-image.sh [NAME:TAG]     Default: localhost/dfs-csi:latest
# DFS_BIN names the dfs programs; without it the release programs are built, which needs root.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/release/toolchain.sh
. "$root/scripts/release/toolchain.sh"
set -o pipefail
umask 022
[[ $# -le 1 && ${1:-} != -* ]] || die "usage: scripts/build-image.sh [NAME:TAG]"
image=${1:-localhost/dfs-csi:latest}
command -v buildah >/dev/null || need_packages buildah
command -v readelf >/dev/null || need_packages binutils
native=$(dpkg --print-architecture)

build_optimised
programs=("$bin/dfs" "$bin/dfs-fuse" "$bin/dfs-csi")
if [ -z "${DFS_BIN:-}" ]; then
  say "building dfs-csi"
  build_portable "$native" "$root/target/portable/$native" --release -p dfs-csi
  programs[2]=$root/target/portable/$native/$(rust_target "$native")/release/dfs-csi
fi
for program in "${programs[@]}"; do
  [ -x "$program" ] || die "there is no $program; DFS_BIN must name a directory with dfs, dfs-fuse and dfs-csi"
done
architecture=$(architecture_of "$bin/dfs")

work=$(mktemp -d)
trap 'rm -rf "$work"; [ -z "${container:-}" ] || buildah rm "$container" >/dev/null' EXIT
tree=$work/tree system=
if [ "$architecture" != "$native" ]; then
  system=$work/system
  debian_unpack bookworm "$architecture" "$system" dash libc6 libgcc-s1
fi
install -D -t "$tree/usr/bin" "${programs[@]}"
install -D "$system/bin/dash" "$tree/bin/sh"
install -d -m 1777 "$tree/tmp"
libraries=/lib/$(machine_of "$architecture")-linux-gnu
loader=$(readelf --segments "$bin/dfs" | sed -n 's/.*interpreter: \(.*\)]/\1/p')
install -D "$system$libraries/${loader##*/}" "$tree$loader"
for program in "$tree"/usr/bin/* "$tree/bin/sh"; do
  for library in $(libraries_of "$program"); do install -D "$system$libraries/$library" "$tree$libraries/$library"; done
done
install -D -m 644 -t "$tree/usr/share/doc/dfs" "$root"/LICENSE*
for package in dash libc6; do
  # Container images of Debian often lack these files.
  notice=/usr/share/doc/$package/copyright
  [ ! -e "$system$notice" ] || install -D -m 644 "$system$notice" "$tree$notice"
done

version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml")
container=$(buildah from --arch "$architecture" scratch)
buildah copy --quiet "$container" "$tree" /
buildah config --arch "$architecture" --env PATH=/usr/bin:/bin --entrypoint '["dfs-csi"]' --cmd '' \
  --label org.opencontainers.image.title=dfs-csi --label "org.opencontainers.image.version=$version" "$container"
buildah commit --quiet "$container" "$image" >/dev/null
echo "built $image with dfs $version for $architecture; upload it with \`buildah push $image\`"
