#!/usr/bin/env bash
# Measures S3 through the gateway, beside SeaweedFS and a mount, each with two replicas. The method is in docs/bench/gateway.md.
# Needs root, /dev/fuse, 30 GB of disk, and SeaweedFS's `weed` on the PATH or micromamba to install it.
# Usage: scripts/bench-gateway.sh [ROUNDS]     Default: 3
# CLUSTER is `production` (three masters and TLS; the default), or `plain` (one master and no TLS, as SeaweedFS has here).
# KEYS is the size of the large directory whose listing it times, above 1,000. Default: 1000000
# DFS_BIN names the directory of the programs to measure; without it the packages' optimised build is made.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
rounds=${1:-3}
[[ $rounds =~ ^[1-9][0-9]*$ ]] || die "the number of rounds must be positive"
case ${CLUSTER:-production} in
  production) options=(--masters 3 --secure) ;;
  plain) options=() ;;
  *) die "CLUSTER must be production or plain" ;;
esac
[ "$(id -u)" = 0 ] || die "run as root: it mounts a filesystem"
# shellcheck source=scripts/bench/seaweedfs.sh
. "$root/scripts/bench/seaweedfs.sh"

if [ -z "${IN_NAMESPACE:-}" ]; then
  need_packages fuse3 curl jq wrk iproute2 python3
  need_fuse
  need_seaweedfs
  build_optimised
  # SeaweedFS needs fixed ports.
  IN_NAMESPACE=1 DFS_BIN=$bin exec unshare --net "$0" "$rounds"
fi
ip link set lo up
export no_proxy='*'

clean_up() {
  local code=$?
  stop_seaweedfs
  (exit $code) || stop_cluster
  stop_cluster
}
start_cluster --tcp --gateway "${options[@]}"
trap clean_up EXIT
eval "$(dev env)"

jq -n '{identities: [{name: "bench", actions: ["Admin", "Read", "Write", "List"],
  credentials: [{accessKey: env.AWS_ACCESS_KEY_ID, secretKey: env.AWS_SECRET_ACCESS_KEY}]}]}' >"$work/s3.json"
start_seaweedfs "$work" -s3 -s3.config="$work/s3.json"
await_seaweedfs curl -fs http://127.0.0.1:8333/healthz

pid=$(pgrep -f "dfs-gateway .*$work")
python3 "$root/scripts/bench/gateway.py" "$work" "$rounds" "$AWS_ENDPOINT_URL" http://127.0.0.1:8333 "$pid"
