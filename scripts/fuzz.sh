#!/usr/bin/env bash
# Fuzzes the decoders with libFuzzer, and fails if an input makes one panic, hang or exceed its memory limit.
#   scripts/fuzz.sh [SECONDS] [TARGET]     default: 3600 seconds for each target
# FUZZ_JOBS is the number of targets that run at once (default: one per core). FUZZ_DIR keeps the build, the corpora,
# the logs and the failing inputs (default: target/fuzz).
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
seconds=${1:-3600}
[[ $# -le 2 && $seconds =~ ^[1-9][0-9]*$ ]] || die "usage: scripts/fuzz.sh [SECONDS] [TARGET]"
dir=$(realpath -m "${FUZZ_DIR:-$root/target/fuzz}")
fuzzer=$dir/build/$(rustc -vV | sed -n 's/^host: //p')/release/decoders

command -v c++ >/dev/null || need_packages g++
need_tool cargo-fuzz
say "building the fuzzer"
cp "$root/Cargo.lock" "$root/fuzz/Cargo.lock"
# Sanitizers need a nightly compiler, and the decoders have no unsafe code. Overflow checks and assertions are on.
(cd "$root" && "$tools/cargo-fuzz" build --sanitizer none --codegen-units 16 --target-dir "$dir/build" decoders)

targets=$(env -u DFS_FUZZ_TARGET "$fuzzer")
if [ $# -eq 2 ]; then
  grep -qxF -- "$2" <<<"$targets" || die "there is no target '$2'; choose one of: ${targets//$'\n'/ }"
  targets=$2
fi

fuzz() {
  local target=$1 log=$dir/$1.log corpus=$dir/corpus/$1 TIMEFORMAT='cpu_seconds: %U user, %S system'
  mkdir -p "$corpus" "$dir/failures"
  if { time DFS_FUZZ_TARGET=$target DFS_FUZZ_CORPUS=$corpus "$fuzzer" -max_total_time="$seconds" -timeout=60 \
    -print_final_stats=1 -artifact_prefix="$dir/failures/$target-" "$corpus"; } >"$log" 2>&1; then
    echo "$target: $(sed -n 's/^stat::number_of_executed_units: *//p' "$log") inputs, no failure; $(tail -n 1 "$log")"
  else
    echo "$target: FAILED, see $log; to repeat it, run: DFS_FUZZ_TARGET=$target $fuzzer $dir/failures/$target-*"
    return 1
  fi
}

say "fuzzing for $seconds s per target; logs are in $dir"
export -f fuzz
export dir fuzzer seconds
# shellcheck disable=SC2016 # The inner shell expands it.
xargs -n 1 -P "${FUZZ_JOBS:-$(nproc)}" bash -c 'fuzz "$1"' fuzz <<<"$targets" || die "a target failed"
