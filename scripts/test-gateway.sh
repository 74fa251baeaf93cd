#!/usr/bin/env bash
# Tests the gateway with real clients: boto3, the AWS CLI, s3cmd, s5cmd, mc, s3fs, rclone, restic, pyarrow, Delta Lake, Spark, Chromium and Firefox. Needs root.
# Usage: scripts/test-gateway.sh [PYTEST ARGUMENT...]     For example: test_s3.py -k multipart
#        scripts/test-gateway.sh prepare                  Only installs the clients.
# DFS_BIN names the dfs programs; without it they are built.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
[ "$(id -u)" = 0 ] || die "run as root: the tests mount filesystems and act as other users"
need_packages fuse3 acl attr curl procps openssl restic s3cmd s3fs strace unzip chromium firefox-esr fonts-dejavu-core python3-venv
need_servers nginx-light caddy
need_fuse

venv=$root/target/tools/gateway
requirements=$root/tests/gateway/requirements.txt
if ! cmp -s "$requirements" "$venv/installed"; then
  say "installing the gateway's test clients"
  python3 -m venv "$venv"
  "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile --requirement "$requirements"
  cp "$requirements" "$venv/installed"
fi
# Only one long test needs Spark, which takes minutes to install.
if [[ $* == *long_spark.py* ]]; then
  command -v java >/dev/null || need_packages default-jre-headless
  "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile pyspark==4.3.0
fi
# Debian's rclone is years behind the one that users download.
rclone=$root/target/tools/rclone
if [ ! -x "$rclone/bin/rclone" ]; then
  { command -v micromamba >/dev/null &&
    micromamba create --yes --quiet --prefix "$rclone" --override-channels --channel conda-forge rclone; } || need_packages rclone
fi
# Debian packages neither. Without micromamba, their tests are reported as skipped.
clients=$root/target/tools/s3-clients
if [ ! -x "$clients/bin/mc" ] && command -v micromamba >/dev/null; then
  micromamba create --yes --quiet --prefix "$clients" --override-channels --channel conda-forge s5cmd minio-client
fi
need_built_tool geckodriver
[ "${1:-}" != prepare ] || exit 0

[ -n "${DFS_BIN:-}" ] || build_for_tests
DFS_BIN=$(realpath "$DFS_BIN")
cd "$root/tests/gateway"
PATH=$venv/bin:$rclone/bin:$clients/bin:$PATH:$tools exec pytest --quiet -rfEs "$@"
