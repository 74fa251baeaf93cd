#!/usr/bin/env bash
# Measures the client's disk cache with three masters, TLS and a link of 1 Gbit/s, beside no cache and local FUSE on the cache's disk.
# The method is in docs/bench/client-cache.md. Needs root, and for each round nine times MIB of space in TMPDIR or /var/tmp.
#
# Usage: scripts/bench-cache.sh [MIB]     Size of each of the two data sets (default: 2048)
#   DELAYS      round-trip delays in ms (default: 1)
#   ROUNDS      repetitions (default: 1)
#   DFS_BIN     the directory of the programs to measure; without it the packages' optimised build is made
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
case ${1:-} in
  -h | --help) sed -n '2,/^#   DFS_BIN/s/^# \{0,1\}//p' "$0"; exit ;;
esac
mib=${1:-2048}
[[ $mib =~ ^[1-9][0-9]{2,4}$ && $mib -ge 256 ]] || die "$mib is not a size of at least 256 MiB; see --help"
# shellcheck source=scripts/bench/scratch.sh
. "$root/scripts/bench/scratch.sh"
need_passthrough
SYSTEMS=dfs exec "$root/scripts/bench.sh" run /usr/bin/python3 -B "$root/scripts/bench/cache.py" "$mib" "$tools/passthrough_ll"
