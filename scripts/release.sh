#!/usr/bin/env bash
# Makes all files of a release in target/dist: for amd64 and arm64 a tarball and the Debian and RPM packages, the CSI driver's image and
# chart, the list of dependencies, and checksums. Needs root, /dev/fuse and Debian or Ubuntu. It publishes nothing.
# Usage: scripts/release.sh [amd64 | arm64]     Default: both. This machine's architecture is always included.
# DFS_BIN_AMD64 and DFS_BIN_ARM64 name directories of programs to pack instead of building them.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/release/toolchain.sh
. "$root/scripts/release/toolchain.sh"
set -o pipefail
umask 022
cd "$root"
[[ $* =~ ^(|amd64|arm64)$ ]] || die "usage: scripts/release.sh [amd64 | arm64]"
[ "$(id -u)" = 0 ] || die "run as root: the build runs a cluster to guide its optimisation, and makes a container image"
need_packages binutils buildah jq
unset DFS_BIN
native=$(dpkg --print-architecture)
# This machine's comes first, because its programs write the manual pages for both.
mapfile -t architectures < <(printf '%s\n' "$native" "${1:-amd64}" "${1:-arm64}" | awk '!seen[$0]++')
version=$(cargo metadata --no-deps --locked --format-version 1 | jq -er '.packages[] | select(.name == "dfs-cli").version')
work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-release.XXXXXX")
trap 'rm -rf "$work"' EXIT
out=$work/dist
mkdir "$out"
# The images stay out of this machine's own storage.
export CONTAINERS_STORAGE_CONF=$work/storage.conf
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s"\nrunroot = "%s"\n' "$work/images" "$work/run" >"$CONTAINERS_STORAGE_CONF"

# build ARCH: puts the programs into $work/ARCH. Training runs them, so only this machine's architecture is profile-guided.
build() {
  local crates=("${released_crates[@]}") built=$root/target/portable/$1 given=DFS_BIN_${1^^} from crate
  mkdir "$work/$1"
  from=${!given:-}
  if [ -z "$from" ]; then
    if [ "$1" = "$native" ]; then
      scripts/build-optimised.sh
      cp target/optimised/bin/* "$work/$1/"
      crates=(dfs-csi)
    fi
    say "building ${crates[*]} for $1"
    build_portable "$1" "$built" --release --bins "${crates[@]/#/--package=}"
    from=$built/$(rust_target "$1")/release
  fi
  for crate in "${crates[@]}"; do
    [ "$(architecture_of "$from/${crate%-cli}")" = "$1" ] || die "$from has no ${crate%-cli} for $1"
    cp "$from/${crate%-cli}" "$work/$1/"
  done
  scripts/check-portable.sh "$work/$1"/*
}

pack_chart() {
  cp -r packaging/helm/dfs-csi "$work/"
  sed -i "s/^version: .*/version: $version\nappVersion: \"$version\"/" "$work/dfs-csi/Chart.yaml"
  tar --directory "$work" --sort=name --owner=0 --group=0 --numeric-owner --create --gzip --file "$out/dfs-csi-$version.tgz" dfs-csi
}

scripts/release/dependencies.sh >"$out/DEPENDENCIES.txt"
buildah manifest create dfs-csi >/dev/null
for architecture in "${architectures[@]}"; do
  build "$architecture"
  made=target/packages/release-$architecture
  DFS_BIN=$work/$architecture DFS_PAGES_BIN=$work/$native scripts/package.sh 1 "${made##*/}"
  scripts/check-packages.sh "$made"
  scripts/release/tarball.sh "$made" "$out/dfs-$version-linux-$architecture.tar.gz" "$out/DEPENDENCIES.txt"
  mv "$made"/*.{deb,rpm} "$out/"
  DFS_BIN=$work/$architecture scripts/build-image.sh "localhost/dfs-csi:$architecture"
  buildah manifest add dfs-csi "containers-storage:localhost/dfs-csi:$architecture" >/dev/null
done
buildah manifest push --quiet --all dfs-csi "oci-archive:$out/dfs-csi-$version-image.tar"
pack_chart
(cd "$out" && sha256sum -- * >"$work/SHA256SUMS" && mv "$work/SHA256SUMS" .)
# Only a complete release replaces the last one.
rm -rf target/dist
mv "$out" target/dist
say "dfs $version is in target/dist"
(cd target/dist && du -h -- *)
