#!/usr/bin/env bash
# Measures the cost of TLS: the same workloads on an open, an encrypted and an authenticate-only cluster, in alternating rounds.
# Needs root and /dev/fuse. The method is in docs/bench/security.md.
#
# Usage: scripts/bench-secure.sh [OPTION...]
#   --rounds COUNT    Repetitions of each measurement (default: 5)
#   --mib COUNT       Size of the streamed file in MiB (default: 1024)
#   --files COUNT     Small files that each of the 8 threads creates and reads (default: 500)
# DFS_BIN names the directory of the programs to measure; without it the packages' optimised build is made.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/bench/scratch.sh
. "$root/scripts/bench/scratch.sh"
set -o pipefail
export LC_ALL=C
modes=(open encrypt authenticate-only)
rounds=5 mib=1024 files=500

while [ $# -gt 0 ]; do
  case $1 in
    --rounds | --mib | --files)
      [[ ${2:-} =~ ^[1-9][0-9]*$ ]] || die "$1 needs a positive number"
      declare "${1#--}=$2"
      shift ;;
    -h | --help) sed -n '2,/^# DFS_BIN/s/^# \{0,1\}//p' "$0"; exit ;;
    *) die "unknown argument $1; see --help" ;;
  esac
  shift
done

[ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems and drops the page cache"
need_packages jq gcc libc6-dev fuse3 fio
need_fuse
build_optimised
make_scratch secure

# record MODE WORKLOAD RATE
record() {
  printf '%-18s %-14s %s\n' "$@"
  jq -n --arg mode "$1" --arg workload "$2" --argjson rate "$3" '{$mode, $workload, $rate}' >>"$out/results"
}

# stream read|write [FIO OPTION...]: prints MB/s. fio drops the file from the mount's page cache first.
stream() {
  fio --name=stream --filename="$work/mnt/big" --ioengine=psync --rw="$1" --bs=1M --size="${mib}M" --output-format=json "${@:2}" |
    jq -e --arg rw "$1" '.jobs[0] | select(.error == 0) | .[$rw].bw_bytes / 1e6 | floor'
}

# measure MODE ROUND
measure() {
  local secure=() written read small
  work=$out/$1.$2
  [ "$1" = open ] || secure=(--secure)
  dev up --tcp --mount "$work/mnt" "${secure[@]}" >/dev/null
  master=$(dev addr)
  [ "$1" = open ] || "$bin/dfs" --master "$master" secure data-path "$1" >/dev/null
  sync
  written=$(stream write --end_fsync=1)
  read=$(stream read)
  small=$("$out/mdbench" "$work/mnt/small" "$files" 8 4096)
  record "$1" write "$written"
  record "$1" read "$read"
  record "$1" small-create "$(sed -n 's/^create //p' <<<"$small")"
  record "$1" small-read "$(sed -n 's/^read //p' <<<"$small")"
  dev down >/dev/null
  rm -rf --one-file-system "$work"
  work=''
}

for ((round = 0; round < rounds; round++)); do
  say "round $((round + 1)) of $rounds"
  # Each mode goes first in turn.
  for ((turn = 0; turn < ${#modes[@]}; turn++)); do
    measure "${modes[(round + turn) % ${#modes[@]}]}" "$round"
  done
done

say "medians of $rounds rounds, with the range and the ratio to the open cluster"
jq -rs '
  def median: sort | (.[(length - 1) / 2 | floor] + .[length / 2 | floor]) / 2;
  def rates($workload; $mode): map(select(.workload == $workload and .mode == $mode).rate);
  def shown: "\(median | round) (\(min) to \(max))";
  def row($workload; $title):
    rates($workload; "open") as $open
    | [rates($workload; "encrypt", "authenticate-only") | shown, (median / ($open | median) * 100 | round / 100 | tostring)]
    | "| \($title) | \($open | shown) | \(join(" | ")) |";
  "| Workload | Open | Encrypted | Ratio | Authenticate-only | Ratio |",
  "|---|--:|--:|--:|--:|--:|",
  row("write"; "Streaming write with fsync, MB/s"),
  row("read"; "Streaming read, MB/s"),
  row("small-create"; "Small-file creates per second"),
  row("small-read"; "Small-file reads per second")
' "$out/results"
