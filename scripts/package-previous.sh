#!/usr/bin/env bash
# Debian packages of the version before this one, in target/packages/previous: what an upgrade begins with. packaging/previous
# names it. Built as what tests run is, with this version's profiles: so the libraries are there already.
. "$(dirname "$0")/lib.sh"
cd "$root"
read -r version commit < <(grep -v '^#' packaging/previous)
# Both builds share target/, where cargo tells them apart by version.
! grep -qxF "version = \"$version\"" Cargo.toml || die "packaging/previous names this version, $version: raise the one in Cargo.toml"
# scripts/package.sh empties the directory of packages.
kept=$root/target/packages-previous
give() {
  rm -rf target/packages/previous
  mkdir -p target/packages
  cp -r "$kept" target/packages/previous
}
if [ "$(cat "$kept/commit" 2>/dev/null)" = "$commit" ]; then give; exit; fi
need_packages git
has_release() { git cat-file -e "$commit^{commit}" 2>/dev/null; }
has_release || git fetch --quiet --unshallow || true
has_release || die "cannot build release $version: this clone lacks its commit $commit, and 'git fetch --unshallow' did not bring it." \
  "Use a clone with the full history."
tree=$root/target/previous programs=(dfs-master dfs-chunkserver dfs-fuse dfs-gateway dfs)
drop_tree() {
  git worktree remove --force "$tree" 2>/dev/null || true
  git worktree prune
}
trap drop_tree EXIT
drop_tree
git worktree add --quiet --detach "$tree" "$commit"
sed -i '/^\[profile\./,$d' "$tree/Cargo.toml"
sed -n '/^\[profile\./,$p' Cargo.toml >>"$tree/Cargo.toml"
say "building dfs $version"
mkdir "$tree/programs"
# Unoptimised: they are there to be replaced. Only what is ours: the rest is as it was built. The whole workspace, for its libraries'
# features, which are those of the tests. This version's programs are back in target/debug with the next build.
unoptimised=(--config 'profile.dev.package.dfs-tests.opt-level=0')
for package in "$tree"/dfs-*/; do
  unoptimised+=(--config "profile.dev.package.$(basename "$package").opt-level=0")
done
(cd "$tree" && cargo build "${unoptimised[@]}" --quiet --target-dir "$root/target" --workspace "${programs[@]/#/--bin=}")
for program in "${programs[@]}"; do cp "target/debug/$program" "$tree/programs/"; done
[ "$("$tree/programs/dfs" --version)" = "dfs $version" ] || die "packaging/previous: $commit is not version $version"
DFS_BIN=$tree/programs "$tree/scripts/package.sh"
rm -rf "$kept"
mkdir -p "$kept"
mv "$tree"/target/packages/*.deb "$kept/"
echo "$commit" >"$kept/commit"
give
