#!/usr/bin/env bash
# The packages in target/packages, or in the given directory: an RPM has the files of the Debian package, byte for byte, with their modes and links, marks
# the same of them as configuration, and has a scriptlet for each maintainer script, which the shell can read. The manual's links resolve.
. "$(dirname "$0")/lib.sh"
need_packages dpkg-dev rpm
packages=${1:-$root/target/packages}
work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-packages.XXXXXX")
trap 'rm -rf "$work"' EXIT

# files DIR: each with its mode, and where a link leads. Directories belong to whoever has something in them.
files() { (cd "$1" && find . ! -type d -printf '%P %M %l\n' | LC_ALL=C sort); }
# same DEB RPM: the trees they were unpacked to.
same() { diff <(files "$1") <(files "$2") && diff -r --no-dereference "$1" "$2"; }

for name in dfs-master dfs-chunkserver dfs-client dfs-gateway dfs-tools; do
  deb=("$packages/$name"_*.deb) rpm=("$packages/$name"-*.rpm)
  [ ${#deb[@]} = 1 ] && [ -e "${deb[0]}" ] || die "no $name.deb, or several: run scripts/package.sh"
  [ ${#rpm[@]} = 1 ] && [ -e "${rpm[0]}" ] || die "no $name.rpm, or several: run scripts/package.sh"
  dpkg-deb --extract "${deb[0]}" "$work/$name.deb"
  mkdir "$work/$name.rpm"
  # An empty root: what has no shell to run scriptlets with.
  # --force-debian: Debian's rpm warns who might mean this machine's packages.
  rpm --root "$work/$name.rpm" --dbpath /rpmdb --force-debian --ignorearch --nodeps --noscripts -i "${rpm[0]}"
  [ "$(rpm --root "$work/$name.rpm" --dbpath /rpmdb -q "$name")" = "$(basename "${rpm[0]}" .rpm)" ] || die "$name.rpm is not installed"
  listed=$(rpm -qpl "${rpm[0]}" | LC_ALL=C sort)
  rm -rf "$work/$name.rpm/rpmdb"
  same "$work/$name.deb" "$work/$name.rpm" || die "$name: the packages differ"
  while read -r file; do
    grep -qxF "/$file" <<<"$listed" || die "$name.rpm does not list /$file"
  done < <(cd "$work/$name.deb" && find . ! -type d -printf '%P\n')

  links=$(grep -roP --include='*.md' '(\]\(|src=")\K[^):#"]+(?=[)#"])' "$work/$name.deb/usr/share/doc") || die "$name has no manual"
  while IFS=: read -r page link; do
    [ -e "${page%/*}/$link" ] || die "$name: ${page##*/} links to $link, which the package lacks"
  done <<<"$links"

  diff <(dpkg-deb --info "${deb[0]}" conffiles 2>/dev/null || true) <(rpm -qpc "${rpm[0]}") || die "$name: other files are configuration"
  dpkg-deb --control "${deb[0]}" "$work/$name.control"
  scripts=0
  for pair in postinst:POSTIN prerm:PREUN postrm:POSTUN; do
    script=$work/$name.control/${pair%:*}
    rpm -qp --qf "%{${pair#*:}}\n" "${rpm[0]}" >"$work/scriptlet"
    if [ -e "$script" ]; then
      sh -n "$script" || die "$name: ${pair%:*}"
      sh -n "$work/scriptlet" || die "$name: %${pair#*:}"
      # All of it is there, behind the line that says what is done.
      diff <(sed 1d "$script") <(sed 1d "$work/scriptlet") || die "$name: %${pair#*:} is not ${pair%:*}"
      scripts=$((scripts + 1))
    else
      [ "$(cat "$work/scriptlet")" = "(none)" ] || die "$name: a scriptlet that the Debian package has not"
    fi
  done
  echo "$name: $(files "$work/$name.rpm" | wc -l) files and $scripts scripts in both"
done

client=$work/dfs-client.deb
for helper in mount.dfs mount.fuse.dfs umount.fuse.dfs mount.fuseblk.dfs umount.fuseblk.dfs; do
  [ "$client/usr/sbin/$helper" -ef "$client/usr/bin/dfs-fuse" ] || die "dfs-client: /usr/sbin/$helper is not a link to dfs-fuse"
done

# needrestart evaluates this file as Perl. It must exempt only the mounts' units, and keep the existing exemptions.
exempt=$(perl -e 'our %nrconf = (override_rc => {qr(^dbus) => 0}); defined do shift or die "$@$!";
  my $rules = $nrconf{override_rc};
  print join " ", grep { my $unit = $_; grep { $unit =~ $_ && !$rules->{$_} } keys %$rules } @ARGV' \
  "$client/etc/needrestart/conf.d/dfs-client.conf" dbus.service dfs-fuse@a.service dfs-master.service dfs-chunkserver@a.service)
[ "$exempt" = "dbus.service dfs-fuse@a.service" ] || die "dfs-client: needrestart exempts the wrong units: $exempt"

# The client package adds its types to updatedb's PRUNEFS once, and its removal restores the file.
mkdir "$work/etc"
client_script() {
  unshare -m sh -ec 'mount -t tmpfs none /run; mount --bind "$0" /etc; exec sh "$@"' "$work/etc" "$work/dfs-client.control/$1" "$2"
}
client_script postinst configure
for line in 'PRUNEFS="nfs afs"' 'PRUNEFS = "nfs"' 'PRUNEFS="nfs fuse.dfs afs"'; do
  echo "$line" >"$work/etc/updatedb.conf"
  client_script postinst triggered
  client_script postinst configure
  [ "$(grep ^PRUNEFS "$work/etc/updatedb.conf" | grep -Eo 'fuse(blk)?\.dfs' | xargs)" = "fuseblk.dfs fuse.dfs" ] || die "each type was not added once to $line"
  client_script postrm remove
  [ "$(cat "$work/etc/updatedb.conf")" = "$line" ] || die "removal did not restore $line"
done

# Packages that differ have to be found so, or the looks above say nothing.
rm "$work/dfs-tools.rpm/usr/bin/dfs"
if same "$work/dfs-tools.deb" "$work/dfs-tools.rpm" >/dev/null; then die "a file that is missing is not found"; fi
say "the packages are as they have to be"
