#!/usr/bin/env bash
# Measures S3 through the gateway, beside SeaweedFS and a mount, each with two replicas. The method is in docs/bench/gateway.md.
# Needs root, /dev/fuse, 30 GB of disk, and SeaweedFS's `weed` on the PATH or micromamba to install it.
# Usage: scripts/bench-gateway.sh [ROUNDS]     Default: 3
# DFS_BIN names the directory of the programs to measure; without it the packages' optimised build is made.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
rounds=${1:-3}
[[ $rounds =~ ^[1-9][0-9]*$ ]] || die "the number of rounds must be positive"
[ "$(id -u)" = 0 ] || die "run as root: it mounts a filesystem"
PATH=$PATH:$root/target/tools/seaweedfs/bin

if [ -z "${IN_NAMESPACE:-}" ]; then
  need_packages fuse3 curl jq wrk iproute2 python3
  need_fuse
  if ! command -v weed >/dev/null; then
    command -v micromamba >/dev/null || die "weed was not found: install SeaweedFS, or micromamba"
    micromamba create --yes --quiet --prefix "$root/target/tools/seaweedfs" --override-channels --channel conda-forge seaweedfs
  fi
  build_optimised
  # SeaweedFS needs fixed ports.
  IN_NAMESPACE=1 DFS_BIN=$bin exec unshare --net "$0" "$rounds"
fi
ip link set lo up
export no_proxy='*'

seaweed=()
clean_up() {
  local code=$?
  kill -KILL "${seaweed[@]}" 2>/dev/null || true
  wait 2>/dev/null
  (exit $code) || stop_cluster
  stop_cluster
}
start_cluster --tcp --gateway
trap clean_up EXIT
eval "$(dev env)"

# weed_start NAME ARGUMENT...
weed_start() {
  mkdir "$work/$1"
  (cd "$work/$1" && exec weed "${@:2}" -ip=127.0.0.1) >"$work/$1.log" 2>&1 &
  seaweed+=($!)
}
jq -n '{identities: [{name: "bench", actions: ["Admin", "Read", "Write", "List"],
  credentials: [{accessKey: env.AWS_ACCESS_KEY_ID, secretKey: env.AWS_SECRET_ACCESS_KEY}]}]}' >"$work/s3.json"
weed_start weed-master master -mdir=. -peers=none -defaultReplication=001 -volumeSizeLimitMB=4096 -telemetry=false
for n in 1 2 3; do weed_start "weed-volume$n" volume -dir=. -port="808$n" -max=32 -master=127.0.0.1:9333; done
weed_start weed-filer filer -master=127.0.0.1:9333 -defaultReplicaPlacement=001 -s3 -s3.config="$work/s3.json"
deadline=$((SECONDS + 90))
until curl -fs -o /dev/null http://127.0.0.1:8333/healthz && curl -fs -o /dev/null http://127.0.0.1:9333/dir/assign; do
  [ $SECONDS -lt $deadline ] || { tail "$work"/weed-*.log >&2; die "SeaweedFS did not start within 90 s"; }
  sleep 0.5
done

pid=$(pgrep -f "dfs-gateway .*$work")
python3 "$root/scripts/bench/gateway.py" "$work" "$rounds" "$AWS_ENDPOINT_URL" http://127.0.0.1:8333 "$pid"
