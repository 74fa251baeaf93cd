#!/usr/bin/env bash
# Tests the manual's ways to build dfs, from the committed HEAD and outside the checkout: the quickstart in a fresh
# clone, then `cargo install --git`. scripts/test-systemd.sh tests the packages.
# Usage: scripts/test-install.sh [quickstart]     With the argument, only the quickstart.
# lib.sh sets $root.
# shellcheck disable=SC1091,SC2154
. "$(dirname "$0")/lib.sh"
need_packages git curl
unset DFS_BIN DFS_TEST_SMALL_SEGMENTS
work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-install.XXXXXX")
state=$work/quickstart
PATH=$work/installed/bin:$work/clone/target/programs:$PATH

clean_up() {
  [ ! -e "$state/cluster/dev.json" ] || dfs dev down --dir "$state/cluster" || true
  rm -rf --one-file-system "$work"
}
trap clean_up EXIT
trap 'exit 130' INT TERM

# quietly COMMAND...: prints the command's output only if it fails.
quietly() { "$@" >"$work/output" 2>&1 || { cat "$work/output"; die "failed: $*"; }; }

cd "$work"
git clone --quiet "$root" clone
# Cargo cannot fetch from a shallow or detached clone, which is what CI may provide.
rm -rf clone/.git
git -C clone init --quiet --initial-branch main
git -C clone add --all --force
git -C clone -c user.name=dfs -c user.email=test@dfs.invalid commit --quiet --message snapshot

say "quickstart in a fresh clone"
quietly clone/scripts/quickstart.sh "$state"
echo "the quickstart took $SECONDS s"
grep -q 'Compiling dfs-master' output || die "the quickstart showed no progress"
curl -fsSL --noproxy '*' -c cookies -o page.html "$(sed -n 's/^Status page: //p' output)"
grep -qi '<html' page.html || die "the status page URL does not open the page"
dfs dev down --dir "$state/cluster"
[ ! -e clone/target/programs/dfs-gateway ] || die "the quickstart built the gateway"
if PATH=$work/clone/target/programs dfs dev up --dir "$state/cluster" --gateway 2>output; then die "a gateway started without its program"; fi
grep -q 'scripts/quickstart.sh --gateway' output || die "no advice on building the gateway: $(cat output)"
[ "${1:-}" != quickstart ] || exit 0

say "cargo install"
install=$(grep -m 1 '^cargo install ' clone/docs/reference/install.md | sed 's/ *#.*//')
[ -n "$install" ] || die "the manual has no cargo install line"
# The quickstart's profile and dependencies save a quarter of an hour.
DFS_REPO=file://$work/clone quietly bash -c "$install --root installed --profile dev --target-dir clone/target"
rm -rf clone
hash -r
dfs dev up --dir "$state/cluster"
[ -s "$state/mnt/docs/README.md" ] || die "the installed programs do not serve the quickstart's files"
cp output "$state/mnt/output"
cmp output "$state/mnt/output"
