# Installs, starts and stops SeaweedFS with three volume servers and two replicas. Source it after lib.sh.
# SeaweedFS needs fixed ports, so start it in a network namespace.
# shellcheck shell=bash
PATH=$PATH:${root:?}/target/tools/seaweedfs/bin
seaweedfs_pids=()

need_seaweedfs() {
  need_packages curl jq
  ! command -v weed >/dev/null || return 0
  command -v micromamba >/dev/null || die "weed was not found: install SeaweedFS, or micromamba"
  micromamba create --yes --quiet --prefix "$root/target/tools/seaweedfs" --override-channels --channel conda-forge seaweedfs
}

# weed_start NAME ARGUMENT...
weed_start() {
  mkdir "$seaweedfs_dir/$1"
  (cd "$seaweedfs_dir/$1" && exec weed -logtostderr=true "${@:2}") >"$seaweedfs_dir/$1.log" 2>&1 &
  seaweedfs_pids+=($!)
}

# start_seaweedfs DIR: also exports the addresses and the key of its filer and S3 server.
start_seaweedfs() {
  local n
  export seaweedfs_dir=$1 FILER_URL=http://127.0.0.1:8888 AWS_ENDPOINT_URL=http://127.0.0.1:8333
  export AWS_ACCESS_KEY_ID=bench AWS_SECRET_ACCESS_KEY=$SRANDOM$SRANDOM
  jq -n '{identities: [{name: "bench", actions: ["Admin", "Read", "Write", "List"],
    credentials: [{accessKey: env.AWS_ACCESS_KEY_ID, secretKey: env.AWS_SECRET_ACCESS_KEY}]}]}' >"$1/s3.json"
  export no_proxy='*'
  weed_start weed-master master -ip=127.0.0.1 -mdir=. -peers=none -defaultReplication=001 -volumeSizeLimitMB=4096 -telemetry=false
  for n in 1 2 3; do weed_start "weed-volume$n" volume -ip=127.0.0.1 -dir=. -port="808$n" -max=32 -master=127.0.0.1:9333; done
  weed_start weed-filer filer -ip=127.0.0.1 -master=127.0.0.1:9333 -defaultReplicaPlacement=001 \
    -localSocket="$seaweedfs_dir/weed-filer.sock" -s3 -s3.config="$1/s3.json" -s3.localSocket="$1/weed-s3.sock"
  await "SeaweedFS's filer" curl -fs $FILER_URL/healthz
  await "SeaweedFS's S3 server" curl -fs $AWS_ENDPOINT_URL/healthz
  await "SeaweedFS's volume servers" has_volume_servers
  await "SeaweedFS's volumes" has_volumes
}

# The first assignment creates the volumes, on the servers that have registered by then.
has_volume_servers() { curl -fs http://127.0.0.1:9333/dir/status | jq -e '[.. | .Url? // empty] | length == 3'; }

# A new master creates no volume for several seconds, and writes fail meanwhile.
has_volumes() {
  curl -fs http://127.0.0.1:9333/dir/assign | jq -e .fid &&
    curl -fs http://127.0.0.1:9333/dir/status | jq -e '[.Topology.Layouts[]?.writables[]?] | length >= 6'
}

# mount_seaweedfs MOUNTPOINT: the client has an empty cache, and ends with its mount.
mount_seaweedfs() {
  local cache
  cache=$(mktemp -d "$seaweedfs_dir/weed-mount.XXXXXX")
  weed -logtostderr=true mount -filer=127.0.0.1:8888 -dir="$1" -replication=001 -cacheDir="$cache" -localSocket="$cache.sock" &>"$cache.log" &
  await "SeaweedFS's mount" mountpoint -q "$1"
}

stop_seaweedfs() {
  [ ${#seaweedfs_pids[@]} -gt 0 ] || return 0
  { kill -KILL "${seaweedfs_pids[@]}"; wait "${seaweedfs_pids[@]}"; } 2>/dev/null || true
}
