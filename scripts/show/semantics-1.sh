#!/usr/bin/env bash
# Show 1: pjdfstest and 1,000,000 operations of fsx (or OPERATIONS) on one mount, then 400,000 steps of that kind (or STEPS) on two
# mounts, each answer compared with a local file's. Fails at the first difference; and unless half of the steps did something, since
# many are refused on both sides.
. "$(dirname "$0")/../lib.sh"
[ "$(id -u)" = 0 ] || die "run as root: it mounts file systems"
build_release
export DFS_BIN=$bin
"$root/scripts/posix.sh" "${OPERATIONS:-1000000}"
say "the same on two mounts"
steps=${STEPS:-400000}
said=$("$bin/differential" --files --steps "$steps") || die "$said"
echo "$said"
[[ $said =~ errors\ ([0-9]+) ]] && [ $((2 * BASH_REMATCH[1])) -le "$steps" ] || die "more than half of the steps were refused"
