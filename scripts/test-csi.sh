#!/usr/bin/env bash
# Tests the gRPC interface of dfs-csi against secure clusters with three masters. Needs root.
# Usage: scripts/test-csi.sh [PYTEST ARGUMENT...]     For example: test_node.py -k static
#        scripts/test-csi.sh prepare                  Only installs the gRPC client.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
[ "$(id -u)" = 0 ] || die "run as root: the tests mount filesystems and act as other users"
need_packages fuse3 e2fsprogs python3-venv
need_fuse

venv=$root/target/tools/csi
requirements=$root/tests/csi/requirements.txt
if ! cmp -s "$requirements" "$venv/installed"; then
  say "installing the gRPC client"
  python3 -m venv "$venv"
  "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile --requirement "$requirements"
  cp "$requirements" "$venv/installed"
fi
[ "${1:-}" != prepare ] || exit 0

[ -n "${DFS_BIN:-}" ] || build_for_tests
DFS_BIN=$(realpath "$DFS_BIN")
export DFS_BIN
cd "$root/tests/csi"
# The namespaces take all mounts and processes with them, however the tests end. The shell reaps the daemons.
# pytest's own timeout cannot interrupt a close that waits for a mount.
exec timeout --foreground --verbose --signal KILL 20m \
  unshare --mount --propagation private --pid --mount-proc --kill-child bash -c '"$@"; exit' - "$venv/bin/pytest" --quiet "$@"
