#!/usr/bin/env bash
# Show 4: the yardstick beside MooseFS and a passthrough mount, and a directory of a million files. Fails if a bar is missed.
. "$(dirname "$0")/../lib.sh"
code=0
ROUNDS=${ROUNDS:-3} "$root/scripts/bench.sh" compare moosefs || code=1
"$root/scripts/bench-directory.sh" || code=1
exit $code
