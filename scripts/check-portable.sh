#!/usr/bin/env bash
# Fails unless the programs load on every supported system: with the oldest glibc, without other libraries, and with 64 KiB pages.
# Usage: scripts/check-portable.sh PROGRAM...
#        scripts/check-portable.sh --symbols PROGRAM...     For programs that were linked with this machine's glibc. It checks that
#                                                           they call only functions that the oldest one has.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
need_packages binutils

is_old_enough() { [ "$(printf '%s\n' "$1" "$glibc_floor" | sort -V | tail -n 1)" = "$glibc_floor" ]; }

check_program() {
  local version library alignment
  version=$(glibc_of "$1")
  is_old_enough "$version" ||
    die "$1 needs glibc $version, but must load with $glibc_floor: $(readelf --wide --dyn-syms "$1" | grep -o "\S*@GLIBC_$version\b" | xargs)"
  for library in $(libraries_of "$1"); do
    [[ $library =~ ^(lib(c|m|dl|pthread|rt|util)\.so|ld-linux) ]] || die "$1 needs $library, which is not part of glibc"
  done
  [ "$(architecture_of "$1")" = arm64 ] || return 0
  for alignment in $(readelf --wide --segments "$1" | awk '$1 == "LOAD" { print $NF }'); do
    [ $((alignment)) -ge 65536 ] || die "$1 has a segment that is aligned to only $((alignment)) bytes, so it cannot load with 64 KiB pages"
  done
}

# glibc keeps each earlier version of a symbol, so this machine's library shows when a function appeared.
old_symbols() {
  objdump -T "$(gcc -print-file-name=libc.so.6)" "$(gcc -print-file-name=libm.so.6)" | tr -d '()' | awk -v floor="${glibc_floor#2.}" '
    NF > 1 && split($(NF - 1), part, ".") > 1 && part[1] == "GLIBC_2" && part[2] <= floor { print $NF }'
  # Before glibc 2.33, these were linked statically.
  printf '%s\n' {,f,l}stat{,64} fstatat{,64} mknod{,at}
}

check_symbols() {
  local new
  # Weak symbols may be absent.
  new=$(readelf --wide --dyn-syms "$1" | awk '$5 == "GLOBAL" && $7 == "UND" && sub(/@GLIBC_.*/, "", $8) { print $8 }' | sort -u |
    comm -23 - <(old_symbols | sort -u))
  [ -z "$new" ] || die "$1 calls functions that glibc $glibc_floor lacks: ${new//$'\n'/ }"
}

check=check_program
if [ "${1:-}" = --symbols ]; then check=check_symbols; shift; fi
[ $# -gt 0 ] || die "usage: scripts/check-portable.sh [--symbols] PROGRAM..."
for program in "$@"; do "$check" "$program"; done
echo "$# programs need nothing that glibc $glibc_floor lacks"
