#!/usr/bin/env bash
# The guest's half of scripts/test-kernel.sh. Arguments are pairs of a test program and the space-separated names of its tests.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
cd "$root/tests"
failed=()
while [ $# -gt 0 ]; do
  name=${2%%::*}
  read -ra tests <<<"$2"
  say "$name on Linux $(uname -r)"
  "$1" --color never --test-threads 2 --exact "${tests[@]}" || failed+=("$name")
  shift 2
done
[ ${#failed[@]} = 0 ] || die "failed on Linux $(uname -r): ${failed[*]}"
