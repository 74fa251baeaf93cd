#!/usr/bin/env bash
# Builds the CSI driver's image in buildah's local storage. It has no base image: only dfs-csi, dfs-fuse, dfs, a shell for the chart's
# join step, and this machine's copies of their libraries.
# Usage: scripts/build-image.sh [NAME:TAG]     Default: localhost/dfs-csi:latest
# DFS_BIN names the dfs programs; without it the release programs are built, which needs root.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
[[ $# -le 1 && ${1:-} != -* ]] || die "usage: scripts/build-image.sh [NAME:TAG]"
image=${1:-localhost/dfs-csi:latest}
command -v buildah >/dev/null || need_packages buildah

build_optimised
programs=("$bin/dfs" "$bin/dfs-fuse" "$bin/dfs-csi")
if [ -z "${DFS_BIN:-}" ]; then
  say "building dfs-csi"
  (cd "$root" && CARGO_PROFILE_RELEASE_DEBUG=false cargo build --release --quiet --locked --target-dir target/optimised/csi -p dfs-csi)
  programs[2]=$root/target/optimised/csi/release/dfs-csi
fi
for program in "${programs[@]}"; do
  "$program" --version >/dev/null || die "cannot run $program; DFS_BIN must name a directory with dfs, dfs-fuse and dfs-csi"
done

tree=$(mktemp -d)
trap 'rm -rf "$tree"; [ -z "${container:-}" ] || buildah rm "$container" >/dev/null' EXIT
install -D -t "$tree/usr/bin" "${programs[@]}"
install -D /bin/dash "$tree/bin/sh"
install -d -m 1777 "$tree/tmp"
ldd "$tree"/usr/bin/* "$tree/bin/sh" | sed -nE 's,^\s(.* => )?(/\S+) \(0x.*,\2,p' | sort -u | while read -r library; do
  install -D "$library" "$tree$library"
done
install -D -m 644 -t "$tree/usr/share/doc/dfs" "$root"/LICENSE*

version=$("$bin/dfs" --version | cut -d ' ' -f 2)
container=$(buildah from scratch)
buildah copy --quiet "$container" "$tree" /
buildah config --env PATH=/usr/bin:/bin --entrypoint '["dfs-csi"]' --cmd '' \
  --label org.opencontainers.image.title=dfs-csi --label "org.opencontainers.image.version=$version" "$container"
buildah commit --quiet "$container" "$image" >/dev/null
echo "built $image with dfs $version; upload it with \`buildah push $image\`"
