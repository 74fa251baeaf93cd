#!/usr/bin/env bash
# Counts what one MiB of a sequential write and read costs the client and the chunk servers: CPU time, context switches,
# system calls, page faults, copies and checksum passes. The method is in docs/bench/performance.md.
# Needs root, /dev/fuse, x86-64, a kernel with system call tracepoints and uprobes, and programs with symbols.
#
# Usage: scripts/bench-stream.sh [MIB]     Size of the file (default: 1024)
# DFS_BIN names the directory of the programs to measure; without it the packages' optimised build is made.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
case ${1:-} in
  -h | --help) sed -n '2,/^# DFS_BIN/s/^# \{0,1\}//p' "$0"; exit ;;
esac
mib=${1:-1024}
[[ $mib =~ ^[1-9][0-9]{0,5}$ ]] || die "$mib is not a size in MiB; see --help"
[ "$(id -u)" = 0 ] || die "run as root: it mounts a filesystem and traces processes"
[ "$(uname -m)" = x86_64 ] || die "the probes support only x86-64"
need_packages binutils fio fuse3 linux-perf procps python3
need_fuse
build_optimised

start_cluster --replicas 2 --tcp
clients=$(pgrep -d, -f "dfs-fuse .*$work")
servers=$(pgrep -d, -f "dfs-chunkserver .*$work")
# The mount of tracefs disappears with its namespace.
unshare --mount bash -c 'mountpoint -q /sys/kernel/tracing || mount -t tracefs tracefs /sys/kernel/tracing; exec "$@"' bash \
  python3 "$root/scripts/bench/stream_costs.py" "$work" "$mnt/stream" "$mib" "$clients" "$servers"
