# Creates and inspects the test's pods and the driver's. Source it after cluster.sh.
# shellcheck shell=bash

field() { kubectl get "$1" -o "jsonpath={$2}"; }

# create_pod NAME CLAIM SECURITY_CONTEXT [COMMAND...]: the claim is mounted at /volume, which is the working directory.
create_pod() {
  jq -n --arg name "$1" --arg claim "$2" --argjson security "$3" --args '{
    apiVersion: "v1", kind: "Pod", metadata: {name: $name},
    spec: {
      restartPolicy: "Never", dnsPolicy: "Default", terminationGracePeriodSeconds: 1, securityContext: $security,
      volumes: [{name: "volume", persistentVolumeClaim: {claimName: $claim}}],
      containers: [{
        name: "main", image: "localhost/busybox:test", command: $ARGS.positional, workingDir: "/volume",
        volumeMounts: [{name: "volume", mountPath: "/volume"}]
      }]
    }
  }' -- "${@:4}" | kubectl create -f -
}

has_started() { [ "$(field "pod/$1" .status.phase)" != Pending ]; }

await_pod() {
  eventually "the start of $1" has_started "$1"
  ! has_ended "$1" || die "$1 has ended: $(kubectl logs "$1")"
}

start_pod() { create_pod "$@"; await_pod "$1"; }
has_ended() { [[ $(field "pod/$1" .status.phase) =~ Succeeded|Failed ]]; }
has_event() { kubectl get events --field-selector "involvedObject.name=$1" | grep "$2"; }

# volume_directory CLAIM: prints where the volume is in the admin's mount.
volume_directory() { echo "/mnt/dfs/kubernetes/volumes/$(field "pv/$(field "pvc/$1" .spec.volumeName)" .spec.csi.volumeHandle)/data"; }

# reports_capacity CLAIM BYTES
reports_capacity() {
  kubectl get --raw /api/v1/nodes/node1/proxy/stats/summary |
    jq -e --arg claim "$1" --argjson bytes "$2" 'any(.pods[].volume[]?; .pvcRef.name == $claim and .capacityBytes == $bytes and .usedBytes > 0)'
}

lacks_volumes() { ! find /mnt/dfs/kubernetes/{volumes,staging,deleted} -mindepth 1 -maxdepth 1 2>&1 | grep .; }

# lacks_mounts DIR: reads the mount table only, because access to a mount can block.
lacks_mounts() { ! grep -E " $1/.* - fuse(blk)?.dfs " /proc/self/mountinfo; }

driver_pods() { kubectl -n kube-system get pods -o name; }

node_credentials() { dfs credential list | awk '$2 == "client" && $3 == "node1" { print $1 }'; }
is_denied() { (expect_failure denied kubectl exec "$1" -- touch probe); }
join_failed_with() { kubectl -n kube-system get pods -o json | jq '.items[].status.initContainerStatuses' | grep "$1"; }

driver_is_ready() {
  kubectl -n kube-system get daemonsets,deployments -o json |
    jq -e 'all(.items[].status; (.numberAvailable // .availableReplicas) == 1)' &&
    kubectl -n kube-system wait pod --all --for condition=Ready --timeout 5s &&
    [ "$(field csinode/node1 '.spec.drivers[*].name')" = dfs.csi ]
}

await_driver() { eventually "the driver" driver_is_ready; }

# kill_containers NAME...: kills all processes of the driver's containers with these names, without letting any react to the others' end.
kill_containers() {
  local name id pids=()
  for name in "$@"; do
    id=$(kubectl -n kube-system get pods -o json | jq -er --arg name "$name" '.items[].status.containerStatuses[] | select(.name == $name).containerID')
    mapfile -t -O ${#pids[@]} pids < <(ctr --namespace k8s.io tasks ps "${id#containerd://}" | awk 'NR > 1 { print $1 }')
  done
  kill -STOP "${pids[@]}"
  kill -KILL "${pids[@]}"
}
