#!/usr/bin/env bash
# Checks that each tool behind scripts/lint.sh rejects a file that only this tool objects to.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# rejects TOOL FILE CONTENT
rejects() {
  local output
  echo "$3" >"$2"
  if output=$("$root/scripts/lint.sh" "$2" 2>&1); then die "$1 accepted $2"; fi
  [[ $output = *"findings from: $1" ]] || die "expected findings from $1 only: $output"
  echo "$1 rejects $2"
}

rejects shellcheck unquoted $'#!/bin/sh\nls $1'
rejects ruff unused.py 'import os'
rejects mypy mistyped.py 'count: int = "one"'
rejects eslint unused.js 'const unused = 1;'
rejects tsc mistyped.js 'Math.abs("one");'
