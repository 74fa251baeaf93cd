# Sourced by the scripts beside it: where the tree is, what is installed, a cluster that goes away by itself.
# shellcheck shell=bash
set -eu
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
tools=$root/target/tools/bin
bin=${DFS_BIN:-$root/target/release}
debian_archive=http://deb.debian.org/debian

say() { printf '\n== %s\n' "$*"; }
die() { echo "${0##*/}: $*" >&2; exit 1; }

# The oldest glibc with which released programs load: that of RHEL 8.
glibc_floor=2.28
released_crates=(dfs-master dfs-chunkserver dfs-fuse dfs-cli dfs-gateway dfs-csi)

# machine_of ARCH: converts Debian's name of an architecture to that of uname, rpm and qemu.
machine_of() {
  case $1 in amd64) echo x86_64 ;; arm64) echo aarch64 ;; *) die "unsupported architecture $1: use amd64 or arm64" ;; esac
}
rust_target() { echo "$(machine_of "$1")-unknown-linux-gnu"; }

# These print what a program of either architecture needs.
architecture_of() {
  case $(LC_ALL=C readelf --file-header "$1") in *X86-64*) echo amd64 ;; *AArch64*) echo arm64 ;; *) die "$1 is for neither amd64 nor arm64" ;; esac
}
libraries_of() { readelf --dynamic "$1" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p'; }
glibc_of() { readelf --wide --version-info "$1" | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -n 1; }

# need_packages PACKAGE...: Debian packages that are not there yet are installed.
need_packages() {
  local missing=() p
  for p in "$@"; do dpkg-query -W -f='${Status}' "$p" 2>/dev/null | grep -q 'ok installed' || missing+=("$p"); done
  [ ${#missing[@]} -eq 0 ] && return
  [ "$(id -u)" = 0 ] || die "needs the packages ${missing[*]}: install them, or run as root"
  say "installing ${missing[*]}"
  # Scripts run side by side, and apt refuses the second. --close: a service that a package starts would keep the lock.
  local in_turn=(flock --close /run/dfs-packages.lock)
  "${in_turn[@]}" apt-get update -q >/dev/null || true
  DEBIAN_FRONTEND=noninteractive "${in_turn[@]}" apt-get install -yq --no-install-recommends "${missing[@]}" >/dev/null
}

# need_servers PACKAGE...: like need_packages, but the packages neither start their services nor enable them.
need_servers() {
  local stubs helper
  stubs=$(mktemp -d)
  # Debian's maintainer scripts find these helpers through PATH, which apt sets from DPkg::Path.
  for helper in invoke-rc.d update-rc.d deb-systemd-invoke deb-systemd-helper; do ln -s /bin/true "$stubs/$helper"; done
  echo "DPkg::Path \"$stubs:/usr/sbin:/usr/bin:/sbin:/bin\";" >"$stubs/apt.conf"
  APT_CONFIG=$stubs/apt.conf need_packages "$@"
  rm -r "$stubs"
}

# need_tool CRATE: a program from the Rust registry, kept under target/. Unoptimised and without debug information: it runs for seconds.
need_tool() {
  [ -x "$tools/$1" ] && return
  say "building $1"
  CARGO_PROFILE_DEV_DEBUG=false cargo install --debug --quiet --locked --root "$root/target/tools" --target-dir "$root/target/tools-build" "$1"
}

# need_built_tool CRATE: the same from conda-forge, where micromamba is there and finds it: for what takes minutes to build.
need_built_tool() {
  local kept=$root/target/tools/$1
  if [ ! -x "$tools/$1" ] && command -v micromamba >/dev/null &&
    micromamba create --yes --quiet --prefix "$kept" --override-channels --channel conda-forge "$1"; then
    mkdir -p "$tools"
    ln -sf "$kept/bin/$1" "$tools/$1"
  fi
  need_tool "$1"
}

# need_promtool: sets $promtool. Debian's package is only unpacked, because installing it would start a Prometheus server.
need_promtool() {
  promtool=$(command -v promtool || echo "$tools/promtool")
  [ -x "$promtool" ] && return
  say "unpacking promtool"
  (
    unpacked=$(mktemp -d)
    trap 'rm -rf "$unpacked"' EXIT
    cd "$unpacked"
    download() { apt-get download -qq -o APT::Sandbox::User="$(id -un)" prometheus; }
    download || { apt-get update -q >/dev/null && download; }
    dpkg-deb --extract prometheus_*.deb package
    install -D package/usr/bin/promtool "$promtool"
  )
}

# last_change PATHSPEC...: prints the last commit that changed these files, with a plus if they have changed since.
last_change() { echo "$(git log -1 --format=%h --abbrev=8 -- "$@")$([ -z "$(git status --porcelain -- "$@")" ] || echo +)"; }

need_fuse() { [ -c /dev/fuse ] || die "/dev/fuse is missing: load the fuse module, or give the container the device"; }

daemons=(--bin dfs --bin dfs-master --bin dfs-chunkserver --bin dfs-fuse)

# build_daemons [CARGO ARGUMENT...]: builds the daemons and the `dfs` command, showing progress. Sets $bin.
# The tests reuse this build.
build_daemons() {
  [ -z "${DFS_BIN:-}" ] || return 0
  say "building dfs; the first build takes a few minutes"
  build_programs "${daemons[@]}" "$@"
}

# Not when DFS_BIN says which binaries to use.
build_release() {
  [ -z "${DFS_BIN:-}" ] || return 0
  say "building dfs"
  # All binaries at once, the simulator among them: another selection would build the libraries once more.
  (cd "$root" && cargo build --release --quiet --locked --workspace --bins)
}

# build_optimised: sets $bin to the programs that are packed and measured, unless DFS_BIN names others.
build_optimised() {
  [ -z "${DFS_BIN:-}" ] || return 0
  "$root/scripts/build-optimised.sh"
  bin=$root/target/optimised/bin
}

# test_cargo ARGUMENT...: cargo for the one build that the quickstart and the tests share. Commands that default to the test profile
# must name dev. Huge pages in rustc's allocator save a tenth of its time.
test_cargo() {
  command -v cargo >/dev/null || die "cargo was not found: install Rust 1.100 or later, for example with rustup"
  (cd "$root" && MALLOC_CONF=thp:always,metadata_thp:always CARGO_TARGET_DIR=$root/target RUSTC_WORKSPACE_WRAPPER=$root/scripts/test-rustc.sh cargo "$@")
}

# build_programs CARGO ARGUMENT...: links the programs into a directory of their own, because `cargo test` puts unoptimised ones
# in target/debug. Sets $bin.
build_programs() {
  # With the workspace and any test selected, dependencies get the features of the tests' build. One differing feature would rebuild most crates.
  test_cargo build --locked --workspace --test tls "$@"
  bin=$root/target/programs
  mkdir -p "$bin"
  find "$root/target/debug" -maxdepth 1 -type f -executable -exec ln -f -t "$bin" {} +
}

# build_test_programs CARGO ARGUMENT...: builds programs, and tells the tests to use them. Sets $bin.
build_test_programs() {
  say "building dfs for the tests"
  build_programs --quiet "$@"
  export DFS_BIN=$bin DFS_TEST_SMALL_SEGMENTS=1
}
build_for_tests() { build_test_programs --bins; }

# start_cluster [dfs dev up arguments...]: sets $work, $mnt and $master; goes down with the script. It is open without --secure.
# The state is on a disk (TMPDIR, else /var/tmp): the chunk store wants real fdatasync and fallocate.
start_cluster() {
  work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs.XXXXXX")
  # Tests become other users, who have to get to the mount.
  chmod 755 "$work"
  mnt=$work/mnt
  trap 'stop_cluster' EXIT
  trap 'exit 130' INT TERM
  dev up --mount "$mnt" "$@" >/dev/null
  master=$("$bin/dfs" dev addr --dir "$work/cluster")
}

# The group of a team directory. Its members have it as a supplementary group.
team_gid=5000

# make_team_directory DIR [SETTER...]: makes a directory as a team shares it, with a setgid bit, a default ACL and quotas that are far away.
# One quota is the directory's, and one the user nobody's. On another filesystem than dfs, SETTER... DIR sets the quota.
make_team_directory() {
  install -d -g $team_gid -m 2775 "$1"
  setfacl -m "d:g:$team_gid:rwx,d:g:$((team_gid + 1)):rx" "$1"
  if [ $# -gt 1 ]; then "${@:2}" "$1"; return; fi
  local admin=(--master "$master")
  [ ! -e "$work/cluster/admin.credential" ] || admin+=(--credential "$work/cluster/admin.credential")
  "$bin/dfs" "${admin[@]}" quota set "$1" --bytes 100G --inodes 5M >/dev/null
  "$bin/dfs" "${admin[@]}" quota set --user nobody --bytes 200G --inodes 10M >/dev/null
}

stop_cluster() {
  local code=$?
  trap - EXIT
  if [ $code -ne 0 ] && [ -d "$work/cluster/log" ]; then tail -n 15 "$work"/cluster/log/*.log >&2 || true; fi
  "$bin/dfs" dev down --dir "$work/cluster" >/dev/null || true
  # KEEP: whoever set it deletes what the cluster stored.
  [ -n "${KEEP:-}" ] || rm -rf "$work"
  exit $code
}

# start_cluster_apart [dfs dev up arguments...]: the same on a file system of its own in $disk/fs: how full the disk below is
# then decides nothing. before_stop, if there is one, is run before the cluster goes down.
start_cluster_apart() {
  disk=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-disk.XXXXXX")
  trap stop_cluster_apart EXIT
  truncate -s 16G "$disk/image"
  mkfs.ext4 -q -F -m 0 "$disk/image"
  mkdir "$disk/fs"
  mount -o loop "$disk/image" "$disk/fs"
  TMPDIR=$disk/fs start_cluster "$@"
  trap stop_cluster_apart EXIT
}

stop_cluster_apart() {
  local code=$?
  trap - EXIT
  ! declare -F before_stop >/dev/null || before_stop || true
  [ -z "${work:-}" ] || (set +e; (exit $code); stop_cluster) || true
  umount "$disk/fs" 2>/dev/null || umount -l "$disk/fs" || true
  rm -rf --one-file-system "$disk"
  exit $code
}

# A new cluster is open without --secure. Releases up to 0.5.0 have no --open, and need none.
dev() {
  local open_flag=()
  if [[ $1 == up && ! -e $work/cluster/dev.json && " $* " != *" --secure "* && $("$bin/dfs" dev up --help) == *--open* ]]; then open_flag=(--open); fi
  "$bin/dfs" dev "$1" --dir "$work/cluster" "${open_flag[@]}" "${@:2}"
}
now_ms() { echo $(($(date +%s%N) / 1000000)); }
# Of the cluster that was started.
status() { "$bin/dfs" --json --master "$master" status; }
# wait_status WHAT SECONDS FILTER: until jq's FILTER is true of `dfs status`.
wait_status() {
  local end=$(($(now_ms) + $2 * 1000))
  until status | jq -e "$3" >/dev/null; do
    [ "$(now_ms)" -lt $end ] || { status; die "no $1 within $2 s"; }
    sleep 0.05
  done
}
