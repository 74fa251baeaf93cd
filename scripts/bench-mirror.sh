#!/usr/bin/env bash
# Measures snapshot diffs and mirrors between two clusters in the production configuration. bench.sh compares them with rsync.
# Needs root and /dev/fuse. The method is in docs/bench/mirror.md.
#
# Usage: scripts/bench-mirror.sh tree [THOUSANDS]            a tree of that many thousand files (default: 1000)
#        scripts/bench-mirror.sh link [MBIT [MS [MIB]]]      that much data in four files, over a link with that rate and round
#                                                            trip (default: 400 50 1024)
#        scripts/bench-mirror.sh image [MIB]                 256 random writes of 4 KiB to a file of that size (default: 1024)
# DFS_BIN names the directory of the programs to measure; without it the packages' optimised build is made.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
export LC_ALL=C
[[ $* =~ ^(tree|link|image)( [1-9][0-9]*)*$ ]] || die "usage: scripts/bench-mirror.sh tree [THOUSANDS] | link [MBIT [MS [MIB]]] | image [MIB]"
[ "$(id -u)" = 0 ] || die "run as root: it mounts filesystems and shapes a network"
need_packages jq fuse3 iproute2 curl
need_fuse
build_optimised
"$root/scripts/delay.sh" --prepare
[ "${BENCH_NAMESPACE_OF:-}" = $$ ] || DFS_BIN=$bin BENCH_NAMESPACE_OF=$$ exec unshare --net "$0" "$@"
ip link set lo up
export PATH=$bin:$PATH

# The source's ports are the 256 from this one.
source_port=20480
production=(--secure --masters 3 --tcp)
start_cluster "${production[@]}" --base-port $source_port
backup=$work/backup
trap 'code=$?; set +e; dfs dev down --dir "$work/second" >/dev/null; (exit $code); stop_cluster' EXIT
dfs dev up --dir "$work/second" --mount "$backup" "${production[@]}" --base-port $((source_port + 256)) >/dev/null
dfs --master "$master" token create --role client --ro --squash none --output "$work/token" &>/dev/null
dfs --master "$master" join --token-file "$work/token" --credential "$work/reader" >/dev/null
mkdir "$mnt/tree"

snapshot() { dfs snapshot create "$mnt/tree" "$1" >/dev/null; }
mirror() { dfs mirror run "$master:/tree" "$backup/tree" --source-credential "$work/reader"; }

# timed TITLE COMMAND...: prints the command's duration and the last line of its output, and sets $ms.
timed() {
  local began output
  began=$(now_ms)
  output=$("${@:2}" | tail -n 1)
  ms=$(($(now_ms) - began))
  printf '%-32s %8d ms   %s\n' "$1" $ms "$output"
}

# change ROUND: makes ten changes, each in another directory if there are enough.
change() {
  local n dir
  for n in {1..10}; do
    dir=$mnt/tree/files/$((($1 * 10 + n) * 37 % thousands))
    case $((n % 5)) in
      0) rm "$dir/$1$n" ;;
      1) mv "$dir/$1$n" "$dir/renamed$1$n" ;;
      2) echo new >"$dir/new$1$n" ;;
      3) chmod 600 "$dir/$1$n" ;;
      4) echo more >>"$dir/$1$n" ;;
    esac
  done
  snapshot "s$1"
}

measure_tree() {
  local n thousands=${1:-1000}
  mkdir -p "$mnt/tree/files/0"
  (cd "$mnt/tree/files/0" && seq 1000 | xargs touch)
  dfs snapshot create "$mnt/tree/files/0" model >/dev/null
  for ((n = 1; n < thousands; n++)); do dfs clone "$mnt/tree/files/0/.snapshots/model" "$mnt/tree/files/$n" >/dev/null; done
  snapshot s0
  timed "First run" mirror
  for n in 1 2 3; do
    change $n
    timed "Diff of ten changes" dfs snapshot diff "$mnt/tree" s$((n - 1)) s$n
    timed "Run for ten changes" mirror
  done
  mv "$mnt/tree/files" "$mnt/tree/moved"
  snapshot moved
  timed "Run for a renamed tree" mirror
}

# shape MBIT MS: delays and limits the traffic of the source's ports, and no other.
shape() {
  local side
  read -r _ < <(exec setpriv --pdeathsig KILL "$root/scripts/delay.sh" "$2" --device lo) || die "the delay did not start"
  tc filter del dev lo ingress
  for side in sport dport; do
    tc filter add dev lo ingress protocol ip u32 match ip $side $source_port 0xff00 action mirred egress redirect dev delay
  done
  tc qdisc replace dev delay root tbf rate "$1mbit" burst 256kb latency 100ms
}

measure_link() {
  local n rate=${1:-400} round_trip=${2:-50} mib=${3:-1024}
  for n in 1 2 3 4; do dd if=/dev/urandom of="$mnt/tree/$n" bs=256K count="$mib" conv=fsync status=none; done
  snapshot s0
  shape "$rate" "$round_trip"
  timed "Run" mirror
  echo "  $(jq -n "$mib * 1048576 * 8 / ($ms * $rate * 1000) * 100 | round / 100") of $rate Mbit/s"
}

# traffic DIR: prints the bytes that the chunk servers of that cluster have sent and received.
traffic() {
  local server bearer
  bearer=$(dfs --master "$(dfs dev addr --dir "$1")" --credential "$1/admin.credential" page --bearer 2>/dev/null)
  for server in cs1 cs2 cs3; do
    curl -fsS --noproxy '*' -H "Authorization: Bearer $bearer" "http://$(dfs dev admin --dir "$1" $server)/metrics"
  done | awk '/^dfs_chunkserver_(sent|received)_bytes_total/ { sum += $2 } END { printf "%.0f", sum }'
}

used_kib() { df -k --output=used "$work" | tail -n 1; }

measure_image() {
  local n block at_source at_target used mib=${1:-1024}
  dd if=/dev/urandom of="$mnt/tree/image" bs=1M count="$mib" conv=fsync status=none
  snapshot s0
  timed "First run" mirror
  for n in 1 2 3; do
    for block in $(shuf -n 256 -i 0-$((mib * 256 - 1))); do
      dd if=/dev/urandom of="$mnt/tree/image" bs=4K seek="$block" count=1 conv=notrunc status=none
    done
    snapshot s$n
    at_source=$(traffic "$work/cluster") at_target=$(traffic "$work/second") used=$(used_kib)
    timed "Run for 1 MiB of changes" mirror
    echo "  source $((($(traffic "$work/cluster") - at_source) >> 10)) KiB, target $((($(traffic "$work/second") - at_target) >> 10)) KiB"
    echo "  disk space $(($(used_kib) - used)) KiB"
    cmp "$mnt/tree/.snapshots/s$n/image" "$backup/tree/.snapshots/s$n/image"
  done
}

"measure_$1" "${@:2}"
