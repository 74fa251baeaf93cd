# Gives a benchmark a scratch directory and its helper programs, and cleans up when it exits. Source it after lib.sh.
# shellcheck shell=bash

# make_scratch NAME: sets $out, and builds mdbench there. The caller sets $work while a `dfs dev` cluster runs in it.
make_scratch() {
  out=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-$1.XXXXXX")
  # The workloads run as another user.
  chmod 755 "$out"
  # Spreads the clusters over the disk: ext4 creates files slowly where many were deleted.
  chattr +T "$out" 2>/dev/null || true
  export DFS_STATE_DIR=$out/state
  unset DFS_CREDENTIAL
  work=''
  trap clean_up EXIT
  trap 'exit 130' INT TERM
  gcc -O2 -w -pthread -o "$out/mdbench" "${root:?}/scripts/bench/mdbench.c"
}

# Builds libfuse's passthrough_ll in $tools: what FUSE costs on a local disk.
need_passthrough() {
  local flags
  need_packages gcc libc6-dev libfuse3-dev pkg-config
  mkdir -p "${tools:?}"
  read -ra flags < <(pkg-config --cflags --libs fuse3)
  gcc -O2 -w -o "$tools/passthrough_ll" /usr/share/doc/libfuse3-dev/examples/passthrough_ll.c "${flags[@]}"
}

clean_up() {
  local code=$?
  trap - EXIT
  if [ -n "$work" ]; then
    tail -n 15 "$work"/cluster/log/*.log >&2 || true
    dev down >/dev/null || true
  fi
  rm -rf --one-file-system "$out"
  exit $code
}
