#!/usr/bin/env bash
# The workload of test-systemd-group.sh and compat/upgrade.sh. Exits at the first error, or cleanly once STATE/stop exists.
# Usage: workload.sh DIR STATE    DIR is created on the mount. STATE is a local directory: `rounds` counts the completed
#                                 rounds, and `expected` is what DIR must contain.
set -euo pipefail
dir=$1 state=$2
mkdir "$dir" "$state/expected"
# This descriptor and its lock must survive every failover.
exec 3>>"$dir/journal"
flock 3
round=0
until [ -e "$state/stop" ]; do
  round=$((round + 1))
  name=file$((round % 20))
  head -c $((1 + round * 7919 % 200000)) /dev/urandom >"$state/expected/$name"
  # mkdir and rmdir fail if a retry takes effect twice.
  mkdir "$dir/new"
  dd if="$state/expected/$name" of="$dir/new/$name" bs=1M conv=fsync,excl status=none
  mv "$dir/new/$name" "$dir/$name"
  rmdir "$dir/new"
  cmp "$state/expected/$name" "$dir/$name"
  echo "$round" >&3
  echo "$round" >>"$state/expected/journal"
  sync "$dir/journal"
  echo "$round" >"$state/rounds.new"
  mv "$state/rounds.new" "$state/rounds"
  sleep 0.02
done
