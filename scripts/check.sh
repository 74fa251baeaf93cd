#!/usr/bin/env bash
# Format, lints and docs. Warnings are errors here.
#   scripts/check.sh quick     only what needs no compiler
#   scripts/check.sh lints     only clippy, and the test of the other linters
#   scripts/check.sh docs      only rustdoc
. "$(dirname "$0")/lib.sh"
cd "$root"
lints() {
  say "linters on bad files"; scripts/lint/self-test.sh
  say "clippy"; cargo clippy --workspace --all-targets --locked --quiet -- -D warnings
}
docs() { say "docs"; RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked --quiet; }
case ${1:-} in lints | docs) "$1"; exit ;; esac
say "format"; cargo fmt --all --check
say "scripts"
for s in scripts/*.sh scripts/*/*.sh .ci/run; do bash -n "$s"; done
say "linters"; scripts/lint.sh
say "tables of docs/evidence/reliability.md"; scripts/reliability.sh --check
say "layers"; python3 scripts/check-layers.py dfs-master dfs-chunkserver dfs-client dfs-cli
say "invariants"; python3 scripts/check-invariants.py
say "index of scripts"
bad=$(git ls-files scripts | cut -d/ -f2 | uniq | while read -r f; do
  [ "$f" = README.md ] || grep -qF -e "| \`$f\` |" -e "| \`$f/\` |" scripts/README.md || echo "$f"
done)
[ -z "$bad" ] || die "not in scripts/README.md: $bad"
# Every source file says what it is for.
bad=$(git ls-files '*/src/*.rs' | while read -r f; do head -n 1 "$f" | grep -q '^//!' || echo "$f"; done)
[ -z "$bad" ] || die "no //! header: $bad"
[ "${1:-}" != quick ] || exit 0
lints
docs
