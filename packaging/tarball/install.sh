#!/bin/sh
# Installs, upgrades or removes roles of dfs in /usr/local, as the packages do in /usr. It starts no new service: `dfs setup` does that.
set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
umask 022
here=$(cd "$(dirname "$0")" && pwd)
# For each installed role, the list of its files.
records=/usr/local/lib/dfs

die() { echo "install.sh: $*" >&2; exit 1; }
usage() {
  echo "Usage: install.sh [--remove] ROLE..."
  echo "Roles: master, chunkserver, client, gateway, and tools for the dfs command, which is installed with each of the others"
}

program_of() {
  case $1 in tools) echo dfs ;; client) echo dfs-fuse ;; *) echo "dfs-$1" ;; esac
}

# maintain ROLE SCRIPT ARGUMENT...: runs one of the package's maintainer scripts, if it has it.
maintain() {
  script=$here/roles/$1.$2
  shift 2
  [ ! -e "$script" ] || sh "$script" "$@"
}

# place FROM TO: renames the copy into place, because the old program may be running.
place() {
  mkdir -p "${2%/*}"
  rm -f "$2.dfs-new"
  # The modes of the unpacked files depend on the umask of whoever unpacked them.
  mode=644
  [ ! -x "$1" ] || mode=755
  if [ -L "$1" ]; then cp -P "$1" "$2.dfs-new"; else install -m $mode "$1" "$2.dfs-new"; fi
  mv -f "$2.dfs-new" "$2"
}

install_role() {
  record=$records/$1.files program=$(program_of "$1") earlier=
  [ ! -e "$record" ] || earlier=older
  mkdir -p $records
  place "$here/bin/$program" "/usr/local/bin/$program"
  echo "/usr/local/bin/$program" >"$record.new"
  (cd "$here/roles/$1" && find . ! -type d) | while read -r file; do
    file=${file#.}
    case $file in
      # Configuration belongs to the administrator once it exists.
      /etc/*) [ -e "$file" ] || place "$here/roles/$1$file" "$file" ;;
      *) place "$here/roles/$1$file" "$file"; echo "$file" >>"$record.new" ;;
    esac
  done
  [ -z "$earlier" ] || grep -vxFf "$record.new" "$record" | xargs -r rm -f
  mv "$record.new" "$record"
  echo "installed $1: $("/usr/local/bin/$program" --version)"
  maintain "$1" postinst configure "$earlier"
}

remove_role() {
  record=$records/$1.files
  # A first installation that failed has left only its unfinished list.
  [ -e "$record" ] || record=$record.new
  [ -e "$record" ] || { echo "$1 is not installed from a tarball"; return; }
  maintain "$1" prerm remove
  xargs rm -f <"$record"
  rm "$record"
  maintain "$1" postrm purge
  echo "removed $1; its data and its files in /etc remain"
}

case ${1:-} in
  -h | --help) usage; exit ;;
  --remove) action=remove_role; shift ;;
  *) action=install_role ;;
esac
[ $# -gt 0 ] || { usage >&2; exit 2; }
for role; do
  case $role in master | chunkserver | client | gateway | tools) ;; *) echo "install.sh: unknown role $role" >&2; usage >&2; exit 2 ;; esac
done
[ "$(id -u)" = 0 ] || die "run it as root"
if [ $action = install_role ]; then
  # One machine's roles have one version.
  asked=" tools $* "
  set --
  for role in tools master chunkserver client gateway; do
    case $asked in *" $role "*) ;; *) [ -e $records/$role.files ] || continue ;; esac
    set -- "$@" $role
  done
  "$here/bin/dfs" --version >/dev/null || die "these programs do not run here; this machine needs the tarball for $(uname -m), and glibc 2.28 or later"
  for role; do
    [ ! -e "/usr/bin/$(program_of "$role")" ] || die "the package dfs-$role is installed; upgrade that, or remove it first"
    case $role in
      master | chunkserver | gateway) command -v systemd-sysusers >/dev/null || die "$role needs systemd; without it, run the programs in $here/bin" ;;
    esac
  done
fi
for role; do "$action" "$role"; done
if [ $action = remove_role ]; then
  for record in "$records"/*.files; do
    [ ! -e "$record" ] || echo "still installed: $(basename "$record" .files)"
  done
  if grep -Eqs ' fuse(blk)?\.dfs ' /proc/mounts && [ ! -e $records/client.files ]; then echo "dfs is still mounted; see 'findmnt -t fuseblk.dfs,fuse.dfs'"; fi
fi
