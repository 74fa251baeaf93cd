#!/usr/bin/env bash
# Runs everything that breaks things, for a release, and writes what came of it into docs/evidence/reliability.md. As root, on a machine
# that does nothing else; hours with the sizes here.
# Usage: scripts/reliability.sh [PART...]   parts: simulate powercut crashimages flips matrix planted; all if none is given
#        scripts/reliability.sh --render    only writes the tables anew, from the records in docs/evidence/reliability/
#        scripts/reliability.sh --check     fails if they are not what the records say
# SEED and SEEDS (in whole slices of 5,000), CUTS (on each filesystem; half as many more with three masters), IMAGES, FLIPS and TIMES (of the matrix) choose other sizes.
# Slices that are recorded of this build are not run again; the last complete run is kept until it has 200,000 seeds.
. "$(dirname "$0")/lib.sh"
cd "$root"
need_packages jq
page=docs/evidence/reliability.md records=docs/evidence/reliability
begin='<!-- Written by scripts/reliability.sh from the records in docs/evidence/reliability/. -->' end='<!-- Until here. -->'

# The page with its tables as the records have them.
render() {
  grep -qxF "$begin" $page && grep -qxF "$end" $page || die "$page has no place for the tables"
  sed "/^$(printf %s "$begin" | sed 's/[.[\*^$/]/\\&/g')\$/q" $page
  echo
  jq -nr -f scripts/reliability.jq $records/*.jsonl
  echo
  sed -n "/^$(printf %s "$end" | sed 's/[.[\*^$/]/\\&/g')\$/,\$p" $page
}

write() {
  render >"$page.new"
  mv "$page.new" $page
}

case "${1:-}" in
  --render) write; exit ;;
  --check) render | diff -u $page - || die "the tables are not what the records say: run scripts/reliability.sh --render"; exit ;;
esac

[ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems and makes network namespaces"
need_packages fuse3 e2fsprogs xfsprogs iproute2 nftables util-linux
need_fuse
build_release
export DFS_BIN=$bin
parts=("$@")
[ ${#parts[@]} -gt 0 ] || parts=(simulate powercut crashimages flips matrix planted)
failed=()
new=$(mktemp "$records/run.XXXXXX")
trap 'rm -f "$new"' EXIT

# Seeds take hours, so each slice is recorded when it ends, and a run that was stopped goes on with what is missing.
readonly SLICE=5000 WHOLE_RUN=200000
seeds_run=$records/simulate.jsonl
# The last commit that changed what the simulator may be made of, with a plus if that was changed since: no other ends a run.
sources=('*.rs' '*.toml' Cargo.lock :!dfs-fuse :!dfs-cli :!tests/tests :!tests/src/real)
build=$(git log -1 --format=%h --abbrev=8 -- "${sources[@]}")$([ -z "$(git status --porcelain -- "${sources[@]}")" ] || echo +)

# keep_seeds FILTER: the records of which jq's FILTER is true.
keep_seeds() {
  jq -c --arg build "$build" "select($1)" $seeds_run >"$seeds_run.new"
  mv "$seeds_run.new" $seeds_run
}
# recorded FILTER: jq's FILTER of the figures of this build's slices.
recorded() { jq -sr --arg build "$build" "map(select(.commit == \$build).figures) | $1" $seeds_run; }
# slice FIRST
slice() (
  report=$(mktemp)
  trap 'rm -f "$report"' EXIT
  # Violations are in the report; without one the slice has failed.
  "$bin/simulate" --keep-going --seed "$1" --seeds $SLICE --report "$report" || [ -s "$report" ] || exit
  jq -c --arg build "$build" '.commit = $build' "$report" >>"$seeds_run"
)
simulate() {
  local seed=${SEED:-1} seeds=${SEEDS:-$WHOLE_RUN}
  # Nobody knows whether a changed tree is the same as then.
  keep_seeds '.commit | endswith("+") | not'
  local complete
  complete=$(jq -sc "group_by(.commit) | map(select((map(.figures.seeds) | add) >= $WHOLE_RUN))[0][0].commit" $seeds_run)
  keep_seeds ".commit == \$build or .commit == $complete"
  export -f slice
  export bin build seeds_run SLICE
  seq $((seed - (seed - 1) % SLICE)) $SLICE $((seed + seeds - 1)) | grep -vxFf <(recorded '.[].first') |
    xargs -r -n 1 -P "$(nproc)" bash -c 'slice "$1"' - || return
  [ "$(recorded 'map(.seeds) | add')" -lt $WHOLE_RUN ] || keep_seeds '.commit == $build'
  [ "$(recorded 'map(.violations) | add')" = 0 ]
}
powercut() {
  local fs spread code=0
  for fs in ext4 xfs; do
    for spread in one each; do
      "$bin/powercut" --quiet --fs $fs --spread $spread --cuts $((${CUTS:-100} / 2)) --report "$new" || code=1
    done
    "$bin/powercut" --quiet --fs $fs --spread each --masters 3 --cuts $((${CUTS:-100} / 2)) --report "$new" || code=1
  done
  return $code
}
crashimages() { "$bin/crashimages" --images "${IMAGES:-2000}" --runs 4 --report "$new"; }
flips() { "$bin/flips" --flips "${FLIPS:-2000}" --report "$new"; }
matrix() { "$bin/matrix" --times "${TIMES:-3}" --report "$new"; }
planted() { REPORT=$new scripts/planted.sh; }

for part in "${parts[@]}"; do
  declare -F "$part" >/dev/null || die "no part $part"
  say "$part"
  : >"$new"
  "$part" || failed+=("$part")
  # What it says of a run before is history.
  [ ! -s "$new" ] || cp "$new" "$records/$part.jsonl"
  write
done
[ ${#failed[@]} = 0 ] || die "violations: ${failed[*]}"
