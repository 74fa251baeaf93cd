#!/usr/bin/env bash
# Show 5: one of six servers is drained that has 1,000 chunks (or FILES) with 1 MiB each. Every server and client is a host of
# its own with a link of 100 Mbit/s (or RATE), so that links are the limit and not this machine. Two clients read those files
# all the time, one writes a file that has a replica on the drained server, one a file that has none. Fails if one of them
# gets less than 80 % of what it got before, on average until the server is safe to remove. They ask for all that they can get,
# or with ASKED=PERCENT for that part of a link each.
. "$(dirname "$0")/../lib.sh"
[ "$(id -u)" = 0 ] || die "run as root: it makes network namespaces and mounts"
servers=6 clients=4 rate=${RATE:-100} goal=2 files=${FILES:-1000}
asked=()
[ -z "${ASKED:-}" ] || asked=(--rate=$((rate * 1250 * ASKED)))
# Files take so little of it that no replica moves to even out space.
image=64G
# Readers that share two links get more and less of them in turn, for tens of seconds.
calm=60
# A server is also known by its number, which is s1 and so on in the order in which they came.
named=cs
need_packages fio iproute2 jq fuse3 e2fsprogs
need_fuse
[ -x "$bin/dfs-fuse" ] || build_release
. "$root/scripts/hosts.sh"

say "six servers, links of $rate Mbit/s; $files files of 1 MiB on cs1 and cs2"
make_network
mkdir "$work/mnt"
make_disks
up_dfs
for i in master c1 c2 c3 c4; do
  mkdir "$work/mnt/$i"
  mount_dfs "$i"
done
# Deleted files must not add to the drain.
ctl trash set "$work/mnt/master" --keep off >/dev/null
# Where a file goes is the master's affair: the others take nothing for now.
for i in 3 4 5 6; do ctl server drain "cs$i" >/dev/null; done
mkdir "$work/mnt/c1/data"
for i in $(seq 0 $((files - 1))); do head -c 1M /dev/urandom >"$work/mnt/c1/data/f.$i"; done
head -c 64M /dev/urandom >"$work/mnt/c3/near"
sync -f "$work/mnt/c1" "$work/mnt/c3"
for i in 3 4 5 6; do ctl server undrain "cs$i" >/dev/null; done
for try in $(seq 40); do
  head -c 64M /dev/urandom >"$work/mnt/c4/far"
  sync "$work/mnt/c4/far"
  holders_dfs "$work/mnt/master/far" | grep -qx cs1 || break
  rm "$work/mnt/c4/far"
  [ "$try" -lt 40 ] || die "every file gets a replica on cs1"
done
wait_status "close of every chunk" 120 '.chunks_open == 0'

# load CLIENT ARGUMENTS...: fio on the client's host, which logs each second what it got.
load() {
  start "$1" fio fio --name="$1" --thread --time_based --runtime=1h --write_bw_log="$work/$1" --log_avg_msec=1000 \
    --log_unix_epoch=1 "${asked[@]}" --output="$work/$1.fio" "${@:2}"
  fios+=($!)
}
fios=()
for i in c1 c2; do
  # Each file for itself: the two clients do not go through them in step.
  load $i --directory="$work/mnt/$i/data" --filename_format='f.$filenum' --nrfiles="$files" --filesize=1M --openfiles=32 \
    --file_service_type=random --randseed="${i#c}" --readonly --rw=read --bs=1M --direct=1 --ioengine=libaio --iodepth=4
done
load c3 --filename="$work/mnt/c3/near" --size=64M --rw=write --bs=1M --ioengine=psync --fsync=16
load c4 --filename="$work/mnt/c4/far" --size=64M --rw=write --bs=1M --ioengine=psync --fsync=16

# The first seconds are for opening a thousand files.
sleep 5
from=$(now_ms)
say "calm for $calm s"
sleep $calm
began=$(now_ms)
say "dfs server drain cs1 --wait"
ctl server drain cs1 --wait | tail -n 1
ended=$(now_ms)
took=$((ended - began))
[ $took -ge 5000 ] || die "done within $took ms: nobody can have noticed anything; give more FILES"
sleep $calm
over=$(now_ms)
sleep 2
for i in "${fios[@]}"; do
  kill -INT "$i" 2>/dev/null || die "a reader or writer failed"
  wait "$i" || true
done

say "what clients got, in MB/s"
judged=yes bad=
# mean CLIENT FROM TO: of these milliseconds. A second without a line had nothing.
mean() { awk -F, -v a="$2" -v b="$3" '$1 >= a && $1 < b { sum += $2 * 1.024 } END { print int(sum / ((b - a) / 1000)) }' "$work/$1_bw.1.log"; }
for i in c1 c2 c3 c4; do
  before=$(mean $i "$from" "$began") meanwhile=$(mean $i "$began" "$ended") after=$(mean $i "$ended" "$over")
  [ "$before" -gt 0 ] || die "$i got nothing before"
  share=$((meanwhile * 100 / before))
  case $i in c1 | c2) what=reader ;; c3) what="writer on cs1" ;; c4) what="writer elsewhere" ;; esac
  printf '%-17s %5.1f before, %5.1f while it was drained: %s %%; %5.1f after\n' "$what" "$((before / 100))e-1" "$((meanwhile / 100))e-1" "$share" "$((after / 100))e-1"
  [ $share -ge 80 ] || bad="$bad $i"
done
echo "$files chunks left cs1 in $((took / 1000)).$((took % 1000 / 100)) s"
[ -z "$bad" ] || die "less than 80 % for$bad"
