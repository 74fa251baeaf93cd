#!/usr/bin/env bash
# Runs everything that breaks things, for a release, and writes what came of it into docs/evidence/reliability.md. As root, on a machine
# that does nothing else; hours with the sizes here.
# Usage: scripts/reliability.sh [PART...]   parts: simulate powercut crashimages flips matrix planted; all if none is given
#        scripts/reliability.sh --render    only writes the tables anew, from the records in docs/evidence/reliability/
#        scripts/reliability.sh --check     fails if they are not what the records say
# Sizes: SEED, SEEDS and SLICE (seeds per record), CUTS (for each of six configurations), IMAGES, FLIPS and TIMES (of the matrix).
# SHAPE has further options of the simulator. No slice begins after SIMULATE_SECONDS. LANES clusters of the matrix or the power cuts run at once. SLACK_MS and PACE are the matrix's --slack-ms and --pace.
# DFS_BIN names programs that are already built. Each part replaces its records, but slices that are recorded of this build are not run again.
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
  jq -nr --arg parts "$(scripts/test-long.sh --list)" -f scripts/reliability.jq $records/*.jsonl
  echo
  sed -n "/^$(printf %s "$end" | sed 's/[.[\*^$/]/\\&/g')\$/,\$p" $page
}

# Parts may run side by side.
write() (
  exec 9<$records
  flock 9
  render >"$page.new"
  mv "$page.new" $page
)

case "${1:-}" in
  --render) write; exit ;;
  --check) render | diff -u $page - || die "the tables are not what the records say: run scripts/reliability.sh --render"; exit ;;
esac

[ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems and makes network namespaces"
need_packages fuse3 e2fsprogs xfsprogs iproute2 nftables util-linux
need_fuse
scripts/delay.sh --prepare
build_release
export DFS_BIN=$bin
parts=("$@")
[ ${#parts[@]} -gt 0 ] || parts=(simulate powercut crashimages flips matrix planted)
failed=()
new=$(mktemp "$records/run.XXXXXX")
trap 'rm -f "$new"' EXIT

# Seeds take hours, so each slice is recorded when it ends, and a run that was stopped goes on with what is missing.
readonly SLICE=${SLICE:-500}
seeds_run=$records/simulate.jsonl
# The last commit that changed what the simulator may be made of, with a plus if that was changed since: no other ends a run.
sources=('*.rs' '*.toml' Cargo.lock :!dfs-fuse :!dfs-cli :!dfs-mirror :!tests/tests :!tests/src/real)
build=$(last_change "${sources[@]}")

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
  [ "$(date +%s)" -lt "$deadline" ] || exit 0
  # Violations are in the report; without one the slice has failed.
  "$bin/simulate" --keep-going ${SHAPE:-} --seed "$1" --seeds $((last - $1 < SLICE ? last - $1 + 1 : SLICE)) --report "$report" || [ -s "$report" ] || exit
  jq -c --arg build "$build" '.commit = $build' "$report" >>"$seeds_run"
)
simulate() {
  local seed=${SEED:-1} deadline=$(($(date +%s) + ${SIMULATE_SECONDS:-31536000}))
  local last=$((seed + ${SEEDS:-200000} - 1))
  # Nobody knows whether a changed tree is the same as then.
  keep_seeds '.commit | endswith("+") | not'
  keep_seeds ".commit == \$build and (.figures | .seeds == $SLICE and (.first - $seed) % $SLICE == 0)"
  export -f slice
  export bin build seeds_run SLICE last deadline
  seq "$seed" "$SLICE" $last | grep -vxFf <(recorded '.[].first') |
    xargs -r -n 1 -P "$(nproc)" bash -c 'slice "$1"' - || return
  [ "$(recorded 'map(.violations) | add')" = 0 ]
}
# in_lanes COMMAND...: runs COMMAND with each line of arguments, LANES at once, and adds the records in the order of the lines.
in_lanes() (
  reports=$(mktemp -d)
  trap 'rm -rf "$reports"' EXIT
  code=0
  awk -v dir="$reports" '{ printf "%s --report %s/%04d\n", $0, dir, NR }' | xargs -L 1 -P "${LANES:-1}" "$@" || code=1
  cat "$reports"/* >>"$new"
  exit $code
)
powercut() {
  printf -- "--quiet --cuts ${CUTS:-50} --fs %s --spread %s --masters %s --seed %s\n" \
    ext4 each 3 1 xfs each 3 2 ext4 one 3 4 xfs one 3 5 ext4 each 1 6 xfs one 1 3 | in_lanes scripts/delay.sh 1 "$bin/powercut"
}
crashimages() { "$bin/crashimages" --images "${IMAGES:-2000}" --runs 4 --report "$new"; }
flips() { "$bin/flips" --flips "${FLIPS:-2000}" --report "$new"; }
matrix() { "$bin/matrix" --list | awk -v options="--times ${TIMES:-3} --slack-ms ${SLACK_MS:-1000} --pace ${PACE:-1}" '{ print "--row", $1, options }' | in_lanes "$bin/matrix"; }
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
