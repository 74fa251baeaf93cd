#!/usr/bin/env bash
# Runs PostgreSQL, SQLite, git, ext4 and XFS on dfs under faults, and checks their data on each replica. Needs root.
# Usage: scripts/test-applications.sh [--seed N]               every kind of fault once
#        scripts/test-applications.sh [--seed N] --minutes M   the same, and then random faults until M minutes have passed
# DFS_BIN names the dfs programs; without it they are built. A failed run keeps its logs, disks and copies in TMPDIR or /var/tmp.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
[ "$(id -u)" = 0 ] || die "run as root: the test mounts filesystems and acts as another user"
need_packages fuse3 acl e2fsprogs xfsprogs git nftables sqlite3 python3 util-linux
need_servers postgresql
need_fuse

[ -n "${DFS_BIN:-}" ] || build_for_tests
DFS_BIN=$(realpath "$DFS_BIN")
export DFS_BIN PYTHONPATH=$root/tests/python
# The namespaces take all mounts, processes and shared memory with them. The shell reaps the daemons.
exec "$root/scripts/delay.sh" 1 unshare --mount --propagation slave --ipc --pid --mount-proc --kill-child \
  bash -c '"$@"; exit' - python3 -u "$root/tests/applications/main.py" "$@"
