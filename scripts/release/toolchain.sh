# Sourced after lib.sh: builds programs for either architecture that load with the oldest supported glibc.
# The C compiler and the linker are Zig's, which know the symbols of each glibc version.
# shellcheck shell=bash
# shellcheck source=scripts/debian.sh
. "${root:?}/scripts/debian.sh"
# Released programs have no line tables. Asked to strip those of the standard library, Zig would also drop the names of functions,
# which backtraces need.
export CARGO_PROFILE_RELEASE_DEBUG=false CARGO_PROFILE_RELEASE_STRIP=none

need_zig() {
  local venv=$root/target/tools/zig wanted='ziglang==0.15.2 cargo-zigbuild==0.23.4'
  if [ "$(cat "$venv/installed" 2>/dev/null)" != "$wanted" ]; then
    need_packages python3-venv
    say "installing $wanted"
    python3 -m venv "$venv"
    # shellcheck disable=SC2086 # It is a list.
    "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile $wanted
    echo "$wanted" >"$venv/installed"
  fi
  PATH=$venv/bin:$PATH
}

# need_standard_library ARCH: exports RUSTC as Debian's compiler, unless the installed one has a standard library for ARCH.
need_standard_library() {
  local rust=$root/target/tools/rust-$1 host library
  [ ! -d "$(rustc --print target-libdir --target "$(rust_target "$1")")" ] || return 0
  say "using Debian's compiler, because this one has no standard library for $1; \`rustup target add $(rust_target "$1")\` adds it"
  if [ ! -x "$rust/rustc" ]; then
    host=$(dpkg --print-architecture)
    library=$(debian_dependency bookworm "$host" libstd-rust-web-dev libstd-rust-web-)
    debian_unpack bookworm "$1" "$rust" libstd-rust-web-dev
    debian_unpack bookworm "$host" "$rust" rustc-web libstd-rust-web-dev "$library"
    need_packages "$(debian_dependency bookworm "$host" "$library" libllvm)"
    printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s/usr/bin/rustc" --sysroot "%s/usr" "$@"\n' \
      "$rust/usr/lib/$(uname -m)-linux-gnu" "$rust" "$rust" >"$rust/rustc"
    chmod +x "$rust/rustc"
  fi
  export RUSTC=$rust/rustc
}

# build_portable ARCH DIR CARGO ARGUMENT...: builds into DIR/$(rust_target ARCH).
build_portable() (
  need_zig
  need_standard_library "$1"
  cd "$root" || exit
  cargo-zigbuild zigbuild --quiet --locked --target "$(rust_target "$1").${glibc_floor:?}" --target-dir "$2" "${@:3}"
)
