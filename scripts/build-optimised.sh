#!/usr/bin/env bash
# The programs that are packed and measured, in target/optimised/bin: a release build that a profile guides. They are built with
# counters, run as a cluster on this machine, and built again with what was counted. As root; it takes three release builds' time, and
# seconds when nothing has changed.
. "$(dirname "$0")/lib.sh"
. "$root/scripts/release/toolchain.sh"
cd "$root"
native=$(dpkg --print-architecture)
out=$root/target/optimised
programs=(dfs-master dfs-chunkserver dfs-fuse dfs)
about() { rustc -vV | sed -n "s/^$1: //p"; }
host=$(about host)
llvm=$(about 'LLVM version' | cut -d. -f1)
need_fuse
need_packages fuse3 fio
# The counters' format is that of the compiler's own LLVM.
profdata=$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata
if [ ! -x "$profdata" ]; then
  (need_packages "llvm-$llvm") || die "needs llvm-profdata of LLVM $llvm: rustup component add llvm-tools"
  profdata=llvm-profdata-$llvm
fi

# build NAME FLAG: sets $bin. With a target named the flag is not for what runs in the compiler.
build() {
  local command=(build_portable "$native" "$out/$1")
  # Zig cannot link the counters' runtime. These programs run only here.
  [ "$1" != counting ] || command=(cargo build --quiet --locked --target "$host" --target-dir "$out/$1")
  say "building dfs, $1"
  CARGO_ENCODED_RUSTFLAGS=$2 "${command[@]}" --release -p dfs-master -p dfs-chunkserver -p dfs-fuse -p dfs-cli
  bin=$out/$1/$host/release
}

# What never runs here is built for size: so a bit of everything, of which the second mount has nothing in its cache.
work_on() {
  local one=$1 other=$2 pattern
  mkdir "$one/tree" "$one/empty" "$one/small"
  tar -C "$root" -c docs scripts tests dfs-* | tar -C "$one/tree" -x
  for copy in 1 2 3; do cp -a "$one/tree" "$one/copy$copy"; done
  diff -r "$one/tree" "$other/copy1"
  find "$other" -ls >/dev/null
  # Counted: into /dev/null, it would leave each file at its first match.
  grep -rc dfs "$other/copy2" | wc -l >/dev/null
  mv "$one"/copy3/docs/* "$one/copy3/tests"
  (cd "$one/empty" && seq 10000 | xargs touch)
  ls -l "$other/empty" >/dev/null
  head -c 8M /dev/urandom | split -b 3000 -a 3 - "$one/small/"
  cat "$other"/small/* >/dev/null
  dd if=/dev/zero bs=1M count=256 status=none | tr '\0' x | dd of="$one/large" bs=1M iflag=fullblock conv=fsync status=none
  cmp "$one/large" "$other/large"
  for pattern in randread randwrite; do
    fio --name=large --filename="$other/large" --rw=$pattern --bs=8k --direct=1 --fsync=64 --runtime=3 --output=/dev/null
  done
  rm -r "${one:?}"/*
}

# train [dfs dev up arguments...]: a program writes its counters when it ends.
train() (
  start_cluster "$@"
  mkdir "$work/second"
  options=()
  [ $# = 0 ] || options=(-o tcp)
  "$bin/dfs-fuse" --foreground --master "$master" "${options[@]}" "$work/second" 2>"$work/cluster/log/second.log" &
  second=$!
  trap 'code=$?; set +e; umount -l "$work/second"; wait $second; (exit $code); stop_cluster' EXIT
  until mountpoint -q "$work/second"; do
    kill -0 $second || die "the second mount has failed"
    sleep 0.05
  done
  work_on "$mnt" "$work/second"
)

build counting "-Cprofile-generate=$out/counts"
profile=$out/dfs.profdata
if [ ! -e "$profile" ] || [ -n "$(cd "$bin" && find "${programs[@]}" -newer "$profile")" ]; then
  say "counting"
  rm -rf "$out/counts"
  train --tcp
  train
  counts=("$out"/counts/*.profraw)
  [ ${#counts[@]} = ${#programs[@]} ] || die "not every program has written its counters to $out/counts"
  "$profdata" merge -o "$profile.new" "${counts[@]}"
  mv "$profile.new" "$profile"
fi
build guided "-Cprofile-use=$profile"
mkdir -p "$out/bin"
(cd "$bin" && ln -f -t "$out/bin" "${programs[@]}")

# Without the profile: the training uses neither HTTP nor TLS, so their code would be built for size.
say "building dfs-gateway"
build_portable "$native" "$root/target/portable/$native" --release -p dfs-gateway
ln -f -t "$out/bin" "$root/target/portable/$native/$host/release/dfs-gateway"
