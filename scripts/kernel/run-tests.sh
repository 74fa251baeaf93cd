#!/usr/bin/env bash
# The guest's half of scripts/test-kernel.sh. Arguments are pairs of a test program and its space-separated filters.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
cd "$root/tests"
failed=()
while [ $# -gt 0 ]; do
  name=$(basename "${1%-*}")
  read -ra filters <<<"$2"
  say "$name on Linux $(uname -r)"
  "$1" --color never --test-threads 2 "${filters[@]}" || failed+=("$name")
  shift 2
done
[ ${#failed[@]} = 0 ] || die "failed on Linux $(uname -r): ${failed[*]}"
