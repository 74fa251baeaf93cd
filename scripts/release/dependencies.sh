#!/usr/bin/env bash
# Prints the crates that the released programs contain, on either architecture, with their licences. The licence files of each follow.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
set -o pipefail
cd "$root"
need_packages jq
targets=("$(rust_target amd64)" "$(rust_target arm64)")
used=$(cargo tree --quiet --locked --edges normal,no-proc-macro --prefix none "${targets[@]/#/--target=}" "${released_crates[@]/#/--package=}")
crates=$(cargo metadata --locked --format-version 1 "${targets[@]/#/--filter-platform=}" | jq -r --arg used "$used" '
  ($used | split("\n") | map(split(" ")[:2] | join(" "))) as $used | .packages | sort_by(.name, .version)[] |
  select(.source and ("\(.name) v\(.version)" | IN($used[]))) |
  [.name, .version, .license // error("\(.name) states no licence"), (.manifest_path | rtrimstr("/Cargo.toml"))] | @tsv')
echo "The programs of dfs contain these crates. They also contain Rust's standard library (MIT OR Apache-2.0), Zig's"
echo "compiler runtime (MIT) and LLVM's libunwind (Apache-2.0 WITH LLVM-exception)."
echo
awk -F '\t' '{ printf "%-32s %-24s %s\n", $1, $2, $3 }' <<<"$crates"
while IFS=$'\t' read -r name version _ source; do
  find "$source" -maxdepth 1 -type f -iregex '.*/\(licen[cs]e\|copying\|copyright\|notice\)[^/]*' | sort | while read -r file; do
    printf '\n======== %s %s: %s\n\n' "$name" "$version" "${file##*/}"
    cat "$file"
  done
done <<<"$crates"
