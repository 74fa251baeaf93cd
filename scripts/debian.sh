# Sourced after lib.sh: reads packages of any Debian release and architecture without installing them.
# DEBIAN_MIRROR and DEBIAN_SECURITY_MIRROR name other archives than Debian's current ones, as a retired release needs.
# shellcheck shell=bash

# debian_apt SUITE ARCH PROGRAM ARGUMENT...: runs apt-get or apt-cache with an index of its own, and with nothing installed.
debian_apt() {
  local state=${root:?}/target/tools/apt-$1-$2 keyring=/usr/share/keyrings/debian-archive-keyring.gpg
  local mirror=${DEBIAN_MIRROR:-$debian_archive}
  local options=(-o "Dir::Etc::SourceList=$state/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State=$state" -o "Dir::Cache=$state"
    -o Dir::State::Status=/dev/null -o "APT::Architecture=$2" -o "APT::Architectures=$2" -o "APT::Sandbox::User=$(id -un)")
  if [ -z "$(find "$state/updated" -mmin -600 2>/dev/null)" ]; then
    need_packages debian-archive-keyring >&2
    mkdir -p "$state/lists/partial"
    printf 'deb [arch=%s signed-by=%s check-valid-until=no] %s %s main\n' "$2" $keyring "$mirror" "$1" \
      "$2" $keyring "${DEBIAN_SECURITY_MIRROR:-${debian_archive:?}-security}" "$1-security" >"$state/sources.list"
    # Not every mirror still has the updates of this one.
    [ "$1 $2" != 'bullseye arm64' ] || sed -i 2d "$state/sources.list"
    apt-get "${options[@]}" update -qq --error-on=any >&2 || die "cannot read the index of Debian $1 for $2"
    touch "$state/updated"
  fi
  "$3" "${options[@]}" "${@:4}"
}

# debian_dependency SUITE ARCH PACKAGE PREFIX: prints the package's first dependency whose name has the prefix.
debian_dependency() {
  debian_apt "$1" "$2" apt-cache depends "$3" | sed -n "s/^ *Depends: \($4.*\)/\1/p" | grep -m 1 . ||
    die "Debian $1 for $2 has no package $3 that depends on $4*"
}

# debian_unpack SUITE ARCH DIR PACKAGE...: unpacks the packages, without their dependencies.
debian_unpack() {
  local downloads package
  mkdir -p "$3"
  downloads=$(mktemp -d "$3/downloads.XXXXXX")
  (cd "$downloads" && debian_apt "$1" "$2" apt-get download -qq "${@:4}") || die "cannot download ${*:4} of Debian $1 for $2"
  for package in "$downloads"/*.deb; do dpkg-deb --extract "$package" "$3"; done
  rm -r "$downloads"
}

# debian_tree SUITE ARCH DIR PACKAGE...: unpacks the packages, the essential ones and their dependencies, and records them as installed.
# Unlike debootstrap, it runs none of their programs, so it needs no emulator.
debian_tree() {
  local essential packages package
  essential=$(debian_apt "$1" "$2" apt-cache dumpavail | awk '$1 == "Package:" { name = $2 } $0 == "Essential: yes" { print name }')
  mkdir -p "$3"/{downloads/partial,usr/{bin,sbin,lib},var/lib/dpkg/{info,updates},etc,root}
  ln -s usr/{bin,sbin,lib} "$3/"
  mapfile -t packages <<<"$essential"
  debian_apt "$1" "$2" apt-get -o "Dir::Cache::Archives=$3/downloads" install -qq --download-only --no-install-recommends "${packages[@]}" "${@:4}"
  for package in "$3"/downloads/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar --extract --keep-directory-symlink --directory "$3"
    printf '%s\nStatus: install ok installed\n\n' "$(dpkg-deb --field "$package" | grep -v '^Multi-Arch:')" >>"$3/var/lib/dpkg/status"
    : >"$3/var/lib/dpkg/info/$(dpkg-deb --field "$package" Package).list"
  done
  rm -r "$3/downloads"
  # The maintainer scripts would make these.
  for package in passwd group; do cp "$3/usr/share/base-passwd/$package.master" "$3/etc/$package"; done
  ln -s mawk "$3/usr/bin/awk"
  ln -s ../run "$3/var/run"
  echo '127.0.0.1 localhost' >"$3/etc/hosts"
  : >"$3/etc/machine-id"
}
