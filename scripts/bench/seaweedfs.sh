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

# await_seaweedfs COMMAND...: waits until the command succeeds.
await_seaweedfs() {
  local deadline=$((SECONDS + 90))
  until "$@" >/dev/null; do
    [ $SECONDS -lt $deadline ] || { tail "$seaweedfs_dir"/weed-*.log >&2; die "SeaweedFS did not start within 90 s"; }
    sleep 0.5
  done
}

# start_seaweedfs DIR [FILER ARGUMENT...]
start_seaweedfs() {
  local n
  seaweedfs_dir=$1
  export no_proxy='*'
  weed_start weed-master master -ip=127.0.0.1 -mdir=. -peers=none -defaultReplication=001 -volumeSizeLimitMB=4096 -telemetry=false
  for n in 1 2 3; do weed_start "weed-volume$n" volume -ip=127.0.0.1 -dir=. -port="808$n" -max=32 -master=127.0.0.1:9333; done
  weed_start weed-filer filer -ip=127.0.0.1 -master=127.0.0.1:9333 -defaultReplicaPlacement=001 \
    -localSocket="$seaweedfs_dir/weed-filer.sock" "${@:2}"
  await_seaweedfs curl -fs http://127.0.0.1:8888/healthz
  await_seaweedfs has_volume_servers
  await_seaweedfs has_volumes
}

# The first assignment creates the volumes, on the servers that have registered by then.
has_volume_servers() { curl -fs http://127.0.0.1:9333/dir/status | jq -e '[.. | .Url? // empty] | length == 3'; }

# A new master creates no volume for several seconds, and writes fail meanwhile.
has_volumes() {
  curl -fs http://127.0.0.1:9333/dir/assign | jq -e .fid &&
    curl -fs http://127.0.0.1:9333/dir/status | jq -e '[.Topology.Layouts[]?.writables[]?] | length >= 6'
}

# mount_seaweedfs MOUNTPOINT
mount_seaweedfs() {
  mkdir -p "$1"
  weed_start weed-mount mount -filer=127.0.0.1:8888 -dir="$1" -replication=001 -cacheDir="$seaweedfs_dir/weed-mount" \
    -localSocket="$seaweedfs_dir/weed-mount.sock"
  await_seaweedfs mountpoint -q "$1"
}

stop_seaweedfs() {
  [ ${#seaweedfs_pids[@]} -gt 0 ] || return 0
  { kill -KILL "${seaweedfs_pids[@]}"; wait "${seaweedfs_pids[@]}"; } 2>/dev/null || true
}
