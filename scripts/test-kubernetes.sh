#!/usr/bin/env bash
# Runs docs/guide/kubernetes.md on a real kubelet and containerd, and docs/guide/containers.md on Podman and Docker. Each uses a dfs
# cluster with three masters and TLS, and run under tests/kubernetes/confine.sh. Needs root, /dev/fuse and micromamba.
# Usage: scripts/test-kubernetes.sh [kubernetes | podman | docker]     Default: all
# DFS_BIN names the dfs programs; without it they are built. KEEP=1 keeps the logs.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
tests=$root/tests/kubernetes
installed=$root/target/tools

# unpack PACKAGE: installing it instead would start a daemon on this machine.
unpack() {
  [ ! -d "$installed/$1" ] || return 0
  say "unpacking $1"
  download() { (cd "$scratch" && apt-get download -qq -o APT::Sandbox::User=root "$1"); }
  download "$1" || { apt-get update -q >/dev/null && download "$1"; }
  dpkg-deb --extract "$scratch/$1"_*.deb "$scratch/$1"
  mv "$scratch/$1" "$installed/"
}

install_tools() {
  need_packages binutils buildah busybox-static containernetworking-plugins iproute2 jq libdevmapper1.02.1 openssl podman procps python3-venv runc
  if [ ! -x "$installed/kubernetes/bin/kubelet" ]; then
    command -v micromamba >/dev/null || die "micromamba was not found; it installs Kubernetes from conda-forge"
    say "installing Kubernetes"
    # Later kubelets refuse cgroup v1.
    micromamba create --yes --quiet --prefix "$installed/kubernetes" --override-channels --channel conda-forge \
      kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm etcd
  fi
  unpack containerd
  unpack docker.io
  if ! cmp -s "$tests/requirements.txt" "$installed/grpc/installed"; then
    python3 -m venv "$installed/grpc"
    "$installed/grpc/bin/pip" install --quiet --disable-pip-version-check --requirement "$tests/requirements.txt"
    cp "$tests/requirements.txt" "$installed/grpc/installed"
  fi
}

install_driver() {
  say "installing the chart"
  scripts/build-image.sh registry.example.com/dfs-csi:1
  import_image registry.example.com/dfs-csi:1
  mkdir -m 700 /mnt/dfs/kubernetes
  dfs token create --role client --path /kubernetes --squash none --uses 500 --for 365d --output token
  kubectl -n kube-system create secret generic dfs-token --from-file=token
  kubectl create -f "$tests/snapshot-api.yaml"
  eventually "the snapshot API" kubectl get volumesnapshots,volumesnapshotclasses
  sed -i "s/master1, master2, master3/$DFS_MASTER/" dfs-values.yaml
  helm lint --strict packaging/helm/dfs-csi -f dfs-values.yaml
  helm template packaging/helm/dfs-csi -f dfs-values.yaml --kube-version 1.29.0 >/dev/null
  if helm template packaging/helm/dfs-csi -f dfs-values.yaml --kube-version 1.28.15 >/dev/null 2>&1; then
    die "the chart accepts Kubernetes 1.28, whose kubelet cannot register the node plugin"
  fi
  helm template packaging/helm/dfs-csi -f dfs-values.yaml --set mounter.diskCache.dir=/var/cache/dfs | tee with-cache.yaml |
    kubectl create --dry-run=server -f - >/dev/null
  grep -q 'cachedir=/disk-cache,cachesize=100GiB' with-cache.yaml || die "the chart does not set the disk cache"
  helm template dfs-csi packaging/helm/dfs-csi -n kube-system -f dfs-values.yaml --api-versions snapshot.storage.k8s.io/v1 |
    kubectl create --dry-run=server -f - >/dev/null
  printf '%s\n' 'sidecars: {enabled: false}' 'storageClass: {parameters: {goal: 3, trashRetention: 1h}}' >>dfs-values.yaml
  helm install dfs-csi packaging/helm/dfs-csi -n kube-system -f dfs-values.yaml
  background sidecars "$installed/grpc/bin/python" "$tests/sidecars.py" "$root/dfs-csi/proto" dfs.csi
  await_driver
}

test_upgrade() {
  say "two pods share a volume during an upgrade"
  local before
  kubectl create -f claim.yaml
  start_pod first shared '{}' sh -c "$(cat "$tests/workload.sh")" workload first second
  start_pod second shared '{"runAsUser": 1000, "runAsGroup": 1000}' sh -c "$(cat "$tests/workload.sh")" workload second first
  volume=$(volume_directory shared)
  await_progress
  before=$(driver_pods)
  scripts/build-image.sh registry.example.com/dfs-csi:2
  import_image registry.example.com/dfs-csi:2
  sed -i s/dfs-csi:1/dfs-csi:2/ dfs-values.yaml
  helm upgrade dfs-csi packaging/helm/dfs-csi -n kube-system -f dfs-values.yaml
  kubectl -n kube-system rollout status daemonset/dfs-csi-node
  await_progress
  expect "pods that the upgrade kept" "$(driver_pods | grep -xF "$before" | cut -d - -f 3)" mounter
  kubectl -n kube-system delete pod -l app.kubernetes.io/instance=dfs-csi,app.kubernetes.io/component=mounter
  await_driver
  await_progress
  expect "pods from before the upgrade" "$(driver_pods | grep -cxF "$before")" 0
  expect "credentials of the node" "$(node_credentials | wc -l)" 1
  # The old session would have expired by now, and its locks with it.
  sleep 35
  for pod in first second; do
    expect "exit code of flock on the lock of $pod" "$(flock -n -E 9 "$volume/$pod.lock" true; echo $?)" 9
  done
  await_progress
  touch "$volume/stop"
  for pod in first second; do
    eventually "the end of $pod" has_ended $pod
    kubectl logs $pod
    expect "phase of $pod" "$(field pod/$pod .status.phase)" Succeeded
    (cd "$volume" && md5sum --check --quiet --strict $pod.log)
  done
  expect "goal from the class" "$(dfs --json goal show "$volume/first/1" | jq .goal)" 3
  expect "owner of the second pod's files" "$(stat -c %u:%g "$volume/second/1")" 1000:1000
  kubectl delete pod first second
}

# Waits until each workload has written 10 more files, as seen through another client.
await_progress() {
  local pod
  for pod in first second; do
    eventually "the log of $pod" test -s "$volume/$pod.log"
    eventually "progress of $pod" has_progressed $pod $(($(wc -l <"$volume/$pod.log") + 10))
    ! has_ended $pod || die "$pod has failed: $(kubectl logs $pod)"
  done
}

has_progressed() { [ -e "$volume/$1/$2" ] || has_ended "$1"; }

test_capacity() {
  say "quota, expansion and statistics"
  sed 's/shared/small/; s/1Gi/16Mi/' claim.yaml | kubectl create -f -
  start_pod filler small '{"runAsUser": 1000, "fsGroup": 2000, "fsGroupChangePolicy": "OnRootMismatch"}'
  expect_failure "quota exceeded" kubectl exec filler -- dd if=/dev/urandom of=large bs=1M count=100 conv=fsync
  expect "group from fsGroup" "$(kubectl exec filler -- stat -c %g large)" 2000
  eventually "the kubelet's statistics" reports_capacity small $((16 << 20))
  kubectl patch pvc small -p '{"spec": {"resources": {"requests": {"storage": "128Mi"}}}}'
  eventually "the expansion" reports_capacity small $((128 << 20))
  kubectl exec filler -- dd if=/dev/urandom of=large bs=1M count=100 conv=fsync
  kubectl delete pod filler
  kubectl patch pvc shared -p '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'
  kubectl wait pvc/shared --for 'jsonpath={.status.capacity.storage}=2Gi' --timeout 5m
}

test_copies() {
  say "a restored snapshot and a clone"
  kubectl create -f restore.yaml
  kubectl wait volumesnapshot/monday --for 'jsonpath={.status.readyToUse}=true' --timeout 5m
  rm -r "$volume/first"
  start_pod restored restored '{"runAsUser": 1000}'
  kubectl exec restored -- sh -ec 'md5sum -c first.log second.log >/dev/null; echo restored >second/1'
  sed 's/shared/clone/; s/1Gi/2Gi/; $a\  dataSource: {kind: PersistentVolumeClaim, name: shared}' claim.yaml | kubectl create -f -
  start_pod clone clone '{}'
  kubectl exec clone -- sh -ec 'md5sum -c second.log >/dev/null; test ! -e first'
  kubectl delete pod restored clone
}

test_static_volume() {
  say "a read-only static volume"
  mkdir /mnt/dfs/kubernetes/datasets
  echo samples >/mnt/dfs/kubernetes/datasets/file
  kubectl create -f static.yaml
  start_pod reader datasets '{}'
  expect "the static volume's file" "$(kubectl exec reader -- cat file)" samples
  expect_failure "Read-only file system" kubectl exec reader -- touch new
  kubectl delete pod reader
}

test_faults() {
  say "the mounter crashes"
  start_pod survivor shared '{"runAsUser": 1000}'
  kill_containers mounter
  timeout 300 kubectl exec survivor -- sh -ec 'md5sum -c second.log >/dev/null; echo crashed >note'
  expect "the file written after the crash" "$(cat "$volume/note")" crashed

  say "the mounter's replacement comes after the session's lease"
  await_driver
  kubectl -n kube-system patch daemonset dfs-csi-mounter -p '{"spec": {"template": {"spec": {"nodeSelector": {"absent": "label"}}}}}'
  kubectl -n kube-system wait pod -l app.kubernetes.io/component=mounter --for delete --timeout 5m
  timeout 300 kubectl exec survivor -- sh -ec 'echo late >blocked' &
  sleep 40
  [ ! -e "$volume/blocked" ] || die "a pod wrote a file without a mounter"
  kubectl -n kube-system patch daemonset dfs-csi-mounter -p '{"spec": {"template": {"spec": {"nodeSelector": {"absent": null}}}}}'
  wait $!
  expect "the file whose creation was blocked" "$(cat "$volume/blocked")" late

  say "the node's credential is revoked"
  dfs credential revoke "$(node_credentials)"
  eventually "the revocation" is_denied survivor
  rm /var/lib/dfs-csi/dfs.csi/security/client.credential
  kubectl -n kube-system delete pod -l app.kubernetes.io/component=mounter
  eventually "access with a new credential" kubectl exec survivor -- touch rejoined
  # The controller must also notice the new credential.
  sed s/shared/rejoined/ claim.yaml | kubectl create -f -
  kubectl wait pvc/rejoined --for 'jsonpath={.status.phase}=Bound' --timeout 5m

  say "the mounter and the node plugin crash together"
  await_driver
  kill_containers plugin mounter
  expect_failure "not connected" kubectl exec survivor -- touch /volume/lost
  kubectl delete pod survivor --timeout 5m
  start_pod successor shared '{}'
  expect "the file in a new pod" "$(kubectl exec successor -- cat note)" crashed
  kubectl delete pod successor
}

uninstall_driver() {
  eventually "the removal of the pods' mounts" lacks_mounts /var/lib/kubelet
  helm uninstall dfs-csi -n kube-system
  kubectl -n kube-system wait pod --all --for delete --timeout 5m
}

test_uninstall() {
  say "uninstalling"
  # This order leaves a dead mount.
  eventually "the removal of the pods' mounts" lacks_mounts /var/lib/kubelet
  kubectl -n kube-system delete daemonset dfs-csi-mounter --cascade=foreground
  uninstall_driver
  umount --lazy --quiet /var/lib/dfs-csi/dfs.csi/node/mount || true; rm -r --one-file-system /var/lib/dfs-csi/dfs.csi
  lacks_mounts /var/lib || die "a dfs mount was left behind"
}

test_used_token() {
  say "a used token"
  dfs token create --role client --output used.token
  dfs join --token-file used.token --credential used.credential
  kubectl -n kube-system create secret generic used --from-file=token=used.token
  helm install dfs-csi packaging/helm/dfs-csi -n kube-system -f dfs-values.yaml --set mounter.tokenSecret=used
  eventually "the reason in the mounter's status" join_failed_with "token was already used"
  uninstall_driver
}

test_host_mount() {
  say "the host's mount"
  dfs join --token-file token --credential /var/lib/dfs/client.credential
  mkdir /mnt/kubernetes
  helm install dfs-csi packaging/helm/dfs-csi -n kube-system -f dfs-values.yaml -f host-values.yaml
  await_driver
  expect "the driver's pods" "$(driver_pods | cut -d - -f 3 | xargs)" "controller node"
  create_pod early shared '{}'
  eventually "the refusal to publish without a mount" has_event early "MountVolume.SetUp failed.*Unavailable"
  expect "files below the missing mount" "$(ls -A /mnt/kubernetes)" ""
  dfs-fuse --master "$DFS_MASTER" --credential /var/lib/dfs/client.credential -o submounts /mnt/kubernetes
  await_pod early
  expect "the file through the host's mount" "$(kubectl exec early -- cat note)" crashed
  kubectl delete pod early

  say "deleting all claims"
  kubectl delete volumesnapshot,pvc --all --timeout 5m
  eventually "the removal of the volumes" lacks_volumes
  expect "the static volume's file" "$(cat /mnt/dfs/kubernetes/datasets/file)" samples
  uninstall_driver
  umount /mnt/kubernetes
}

test_kubernetes() {
  # shellcheck source=tests/kubernetes/cluster.sh
  . "$tests/cluster.sh"
  # shellcheck source=tests/kubernetes/pods.sh
  . "$tests/pods.sh"
  trap '[ $? = 0 ] || describe_cluster' EXIT
  ln -s "$root"/{scripts,packaging,Cargo.toml,LICENSE*} .
  # Each YAML block of the page begins with its file name.
  awk '/^```/ { file = "" } /^# [a-z-]+\.yaml$/ { file = $2 } file { print >file }' "$root/docs/guide/kubernetes.md"
  say "starting Kubernetes"
  start_kubernetes
  install_driver
  test_upgrade
  test_capacity
  test_copies
  test_static_volume
  test_faults
  test_uninstall
  test_used_token
  test_host_mount
}

# Runs the page's commands with whichever engine `podman` names.
test_volumes() {
  local client
  umount /mnt/dfs
  dfs token create --role client --output token
  dfs join --token-file token --credential client.credential >/dev/null
  dfs-fuse --master "$DFS_MASTER" --credential "$work/client.credential" -o supervise /mnt/dfs
  mkdir /mnt/dfs/app
  podman run --rm --mount type=bind,src=/mnt/dfs/app,dst=/data busybox touch /data/first
  podman volume create --opt type=none --opt o=bind --opt device=/mnt/dfs/app app
  podman run --rm --mount type=volume,src=app,dst=/data busybox ls /data/first

  chmod 777 /mnt/dfs/app
  dfs quota set /mnt/dfs/app --bytes 16M
  podman run --detach --name user --user 1000:1000 --workdir /data --mount type=volume,src=app,dst=/data busybox
  expect "size of the volume" "$(podman exec user df -Pm . | awk 'END { print $2 }')" 16
  expect_failure "quota exceeded" podman exec user dd if=/dev/urandom of=large bs=1M count=100 conv=fsync
  expect "owner of the container's file" "$(stat -c %u:%g /mnt/dfs/app/large)" 1000:1000
  rm /mnt/dfs/app/large

  podman exec user sh -ec 'exec >log; echo before; until [ -e restarted ]; do sleep 0.1; done; echo after' &
  eventually "the container's first write" test -s /mnt/dfs/app/log
  dfs-fuse --restart /mnt/dfs
  touch /mnt/dfs/app/restarted
  wait $!
  expect "the file that was open during the restart" "$(xargs </mnt/dfs/app/log)" "before after"
  # The newest dfs-fuse of this PID namespace is the supervisor's child.
  client=$(pgrep --newest --exact dfs-fuse)
  kill -KILL "$client"
  eventually "the client's end" test ! -e "/proc/$client"
  podman exec user sh -ec 'echo crashed >>log'
  expect "the file after the crash" "$(xargs </mnt/dfs/app/log)" "before after crashed"
  podman rm --force user

  umount /mnt/dfs
  expect_failure /mnt/dfs/app podman run --rm --mount type=bind,src=/mnt/dfs/app,dst=/data busybox true
  expect_failure /mnt/dfs/app podman run --rm --mount type=volume,src=app,dst=/data busybox true
  expect "files below the missing mount" "$(ls -A /mnt/dfs)" ""
  dfs-fuse --master "$DFS_MASTER" --credential "$work/client.credential" /mnt/dfs
  podman volume rm app
  expect "files of the removed volume" "$(cd /mnt/dfs/app && echo *)" "first log restarted"
}

test_podman() {
  say "Podman"
  export CONTAINERS_CONF=$tests/containers.conf
  podman tag localhost/busybox:test docker.io/library/busybox
  test_volumes
}

test_docker() {
  say "Docker"
  echo '{"deprecated-key-path": "/run/docker-key.json"}' >daemon.json
  background dockerd dockerd --config-file daemon.json --bridge none --iptables=false --ip-forward=false --ip-masq=false
  eventually Docker docker version
  buildah push --quiet localhost/busybox:test docker-daemon:busybox:latest
  podman() { docker "$@"; }
  test_volumes
}

if [ "${1:-}" = --confined ]; then
  work=$3
  # shellcheck source=tests/kubernetes/common.sh
  . "$tests/common.sh"
  cd "$work"
  start_dfs
  build_busybox
  "test_$2"
  exit
fi

[[ $# -le 1 && ${1:-} =~ ^(|kubernetes|podman|docker)$ ]] || die "usage: scripts/test-kubernetes.sh [kubernetes | podman | docker]"
[ "$(id -u)" = 0 ] || die "run as root: the test creates namespaces and cgroups"
need_fuse
scratch=$(mktemp -d /var/tmp/dfs-kubernetes.XXXXXX)
trap 'if [ -n "${KEEP:-}" ]; then echo "the logs are in $scratch"; else rm -rf --one-file-system "$scratch"; fi' EXIT
chmod 755 "$scratch"
install_tools
[ -n "${DFS_BIN:-}" ] || build_for_tests
# The confinement hides /tmp, and a rebuild must not change the programs during the test.
mkdir "$scratch/bin"
find "$DFS_BIN/" -maxdepth 1 -regex '.*/dfs\(-master\|-chunkserver\|-fuse\|-csi\)?' -exec cp -t "$scratch/bin" {} +
path=$scratch/bin:$installed/containerd/usr/bin:$installed/docker.io/usr/bin:$installed/docker.io/usr/sbin:/usr/sbin:/usr/bin:$installed/kubernetes/bin
for part in ${1:-podman docker kubernetes}; do
  mkdir "$scratch/$part"
  PATH=$path "$tests/confine.sh" "$scratch/$part" \
    env DFS_BIN="$scratch/bin" timeout 1h "$root/scripts/test-kubernetes.sh" --confined "$part" "$scratch/$part"
done
say "all passed in $SECONDS s"
