#!/usr/bin/env bash
# Repacks the Debian packages of one architecture as a tarball for /usr/local, so that both have the same files and scripts.
# Usage: scripts/release/tarball.sh PACKAGES_DIR OUTPUT.tar.gz [FILE...]     The files go into its top directory.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
set -o pipefail
umask 022
[ $# -ge 2 ] || die "usage: scripts/release/tarball.sh PACKAGES_DIR OUTPUT.tar.gz [FILE...]"
work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-tarball.XXXXXX")
trap 'rm -rf "$work"' EXIT
name=$(basename "$2" .tar.gz)
top=$work/$name
mkdir -p "$top"/{bin,roles}
for role in master chunkserver client gateway tools; do
  package=$(compgen -G "$1/dfs-${role}_*.deb") || die "$1 has no package dfs-$role"
  tree=$top/roles/$role
  dpkg-deb --extract "$package" "$tree"
  dpkg-deb --control "$package" "$work/$role"
  for script in postinst prerm postrm; do
    [ ! -e "$work/$role/$script" ] || install -m 644 "$work/$role/$script" "$tree.$script"
  done
  mv "$tree"/usr/bin/* "$top/bin/"
  rmdir "$tree/usr/bin"
  mkdir "$tree/usr/local"
  mv "$tree"/usr/{lib,share} "$tree/usr/local/"
  sed -i 's,^ExecStart=/usr/bin/,ExecStart=/usr/local/bin/,' "$tree"/usr/local/lib/systemd/system/*.service
done
# mount(8) looks for its helpers only in /sbin.
mv "$top"/roles/client/{usr/sbin,sbin}
for helper in "$top"/roles/client/sbin/*; do ln -sfn /usr/local/bin/dfs-fuse "$helper"; done
install -m 755 "$root/packaging/tarball/install.sh" "$top/"
# The whole manual, so that its links work.
cp -r "$root/docs" "$top/"
chmod -R u=rwX,go=rX "$top/docs"
install -m 644 "$root"/{README.md,CHANGELOG.md} "$root"/LICENSE* "${@:3}" "$top/"
tar --directory "$work" --sort=name --owner=0 --group=0 --numeric-owner --create --gzip --file "$2" "$name"
