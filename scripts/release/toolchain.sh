# Sourced after lib.sh: builds programs for either architecture that load with the oldest supported glibc.
# The C compiler and the linker are Zig's, which know the symbols of each glibc version.
# shellcheck shell=bash
# shellcheck source=scripts/debian.sh
. "${root:?}/scripts/debian.sh"
# Released programs have no line tables. Asked to strip those of the standard library, Zig would also drop the names of functions,
# which backtraces need.
export CARGO_PROFILE_RELEASE_DEBUG=false CARGO_PROFILE_RELEASE_STRIP=none

need_zig() {
  local venv=$root/target/tools/zig wanted='ziglang==0.17.1 cargo-zigbuild==0.25.1'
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

# need_standard_library ARCH
need_standard_library() {
  local target
  target=$(rust_target "$1")
  [ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target" ||
    die "Rust has no standard library for $1: install that of $target"
}

# build_portable ARCH DIR CARGO ARGUMENT...: builds into DIR/$(rust_target ARCH).
build_portable() (
  need_zig
  need_standard_library "$1"
  cd "$root" || exit
  cargo-zigbuild zigbuild --quiet --locked --target "$(rust_target "$1").${glibc_floor:?}" --target-dir "$2" "${@:3}"
)
