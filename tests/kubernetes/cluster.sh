# A Kubernetes cluster of one node. Source it under confine.sh, after common.sh.
# shellcheck shell=bash disable=SC2154
node_address=192.0.2.1
export KUBECONFIG=$work/kubeconfig

start_control_plane() {
  local pki=$work/pki token
  mkdir -p "$pki"
  openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=kubernetes -addext "subjectAltName=IP:$node_address" \
    -keyout "$pki/key" -out "$pki/certificate" 2>/dev/null
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >"$pki/tokens"
  {
    kubectl config set-cluster test --server "https://$node_address:6443" --certificate-authority "$pki/certificate"
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context test --cluster test --user admin
    kubectl config use-context test
  } >/dev/null
  background etcd etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 \
    --listen-peer-urls http://127.0.0.1:2380 --initial-advertise-peer-urls http://127.0.0.1:2380 --initial-cluster default=http://127.0.0.1:2380
  background apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $node_address \
    --tls-cert-file "$pki/certificate" --tls-private-key-file "$pki/key" --token-auth-file "$pki/tokens" --authorization-mode RBAC \
    --service-account-issuer test --service-account-key-file "$pki/key" --service-account-signing-key-file "$pki/key" \
    --service-cluster-ip-range 203.0.113.0/24 --allow-privileged --kubelet-preferred-address-types InternalIP
  eventually "the API server" kubectl get --raw /readyz
  background controller-manager kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
    --service-account-private-key-file "$pki/key" --root-ca-file "$pki/certificate" --flex-volume-plugin-dir /run/flex
  background scheduler kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
}

start_containerd() {
  mkdir -p "$work/cni"
  cat >"$work/cni/pods.conflist" <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "node0", "ipam": {"type": "host-local", "subnet": "198.51.100.0/24"}}]}
END
  cat >"$work/containerd.toml" <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:test"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$work/cni" }
END
  background containerd containerd --config "$work/containerd.toml"
  eventually containerd ctr version
}

# import_image NAME: copies an image from buildah's storage to containerd's.
import_image() {
  buildah push --quiet "$1" "docker-archive:/tmp/image.tar:$1"
  ctr --namespace k8s.io images import /tmp/image.tar >/dev/null
  rm /tmp/image.tar
}

start_kubelet() {
  cat >"$work/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {KubeletInUserNamespace: true}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
failSwapOn: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
resolvConf: ""
volumePluginDir: /run/flex
# How full the machine's disk is must neither evict pods nor delete the imported images.
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
volumeStatsAggPeriod: 5s
END
  background kubelet kubelet --config "$work/kubelet.yaml" --kubeconfig "$KUBECONFIG" --node-ip $node_address
  eventually "the node" kubectl wait --for condition=Ready node/node1 --timeout 5s
  eventually "the default service account" kubectl get serviceaccount default
}

start_kubernetes() {
  # Kubernetes refuses a loopback address for a node.
  ip link add node0 type bridge
  ip address add $node_address/24 dev node0
  ip link set node0 up
  start_containerd
  import_image localhost/busybox:test
  start_control_plane
  start_kubelet
}

describe_cluster() {
  local pod
  tail -n 15 "$work"/log/{kubelet,sidecars}.log || true
  kubectl get pods,pvc,pv --all-namespaces
  kubectl get events --all-namespaces --field-selector type=Warning
  for pod in $(kubectl -n kube-system get pods -o name); do kubectl -n kube-system logs --all-containers --prefix --tail 20 "$pod" || true; done
} >&2
