# What the tests of Kubernetes and Podman share. Source it under confine.sh, with $work set.
# shellcheck shell=bash disable=SC2154
mkdir -p "$work/log"

# background NAME COMMAND...: starts a daemon that logs to $work/log/NAME.log.
background() { "${@:2}" >"$work/log/$1.log" 2>&1 </dev/null & }

# eventually WHAT COMMAND...: repeats the command until it succeeds, for at most 5 minutes.
eventually() {
  local end=$((SECONDS + 300))
  until "${@:2}" >"$work/log/last-attempt" 2>&1; do
    [ $SECONDS -lt $end ] || { cat "$work/log/last-attempt" >&2; die "timed out waiting for $1"; }
    sleep 1
  done
}

# expect WHAT ACTUAL EXPECTED
expect() { [ "$2" = "$3" ] || die "$1: expected '$3', but got '$2'"; }

# expect_failure TEXT COMMAND...
expect_failure() {
  local output
  ! output=$("${@:2}" 2>&1) || die "\`${*:2}\` succeeded"
  [[ $output == *"$1"* ]] || die "\`${*:2}\` failed without '$1': $output"
}

# Starts a cluster in the production configuration, mounts it at /mnt/dfs, and makes `dfs` its admin.
start_dfs() {
  dfs dev up --dir "$work/dfs" --mount /mnt/dfs --masters 3 --secure --tcp >/dev/null
  DFS_MASTER=$(dfs dev addr --dir "$work/dfs")
  export DFS_MASTER DFS_CREDENTIAL=$work/dfs/admin.credential
}

# Builds localhost/busybox:test, which also serves as the sandbox image.
build_busybox() {
  local container tree=$work/busybox
  install -D /bin/busybox "$tree/bin/busybox"
  busybox --list | grep -vx busybox | while read -r applet; do ln -s busybox "$tree/bin/$applet"; done
  # Debian's busybox lacks flock.
  install /usr/bin/flock "$tree/bin/"
  ldd /usr/bin/flock | grep -o '/\S*' | xargs cp --parents -t "$tree"
  container=$(buildah from scratch)
  buildah copy --quiet "$container" "$tree" /
  buildah config --env PATH=/bin --cmd 'sleep 86400' "$container"
  buildah commit --quiet --rm "$container" localhost/busybox:test >/dev/null
}
