# The name and tag under which you have uploaded the release's image.
image: localhost/dfs-csi:latest
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Required: the addresses of the dfs masters, as HOST or HOST:PORT.
masters: []

# Each installation in a cluster needs its own driver name and class names.
driverName: dfs.csi
kubeletDir: /var/lib/kubelet

# The nodes that can use volumes. The controller runs on one of them.
nodeSelector:
  kubernetes.io/os: linux

# On nodes that enforce SELinux, set system_u:object_r:container_file_t:s0. All volumes get this label. It is not tested.
seLinuxContext: ""

# Liveness and readiness probes.
probes: true

# The mounter joins each node to the dfs cluster, and mounts the export there.
mounter:
  # The Secret whose key `token` holds a client token. Only a node without a credential reads it.
  tokenSecret: dfs-token
  # Further options of dfs-fuse, such as cache=1G.
  options: []
  # Keeps data that was read in this directory of each node, unencrypted. An empty dir means no disk cache.
  diskCache:
    dir: ""
    size: 100GiB
  # A memory limit must be well above the size of cache=.
  resources:
    requests: {cpu: 100m, memory: 384Mi}

# To use a mount that every node already has, set its path. The chart then runs no mounter.
hostMount:
  path: ""
  # That mount's credential, which the controller also uses.
  credential: /var/lib/dfs/client.credential

node:
  # These also apply to the mounter.
  tolerations:
    - operator: Exists
  resources:
    requests: {cpu: 10m, memory: 32Mi}

controller:
  tolerations: []
  resources:
    requests: {cpu: 10m, memory: 64Mi}

sidecars:
  enabled: true
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
  # Runs only if the cluster has the VolumeSnapshot API.
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.3.0
  resources:
    requests: {cpu: 10m, memory: 32Mi}

storageClass:
  # An empty name creates no class.
  name: dfs
  default: false
  reclaimPolicy: Delete
  # `goal`, `trashRetention`, `class`, `cold`, `coldAfter` and `coldClass`.
  parameters: {}

# Created only if the cluster has the VolumeSnapshot API.
snapshotClass:
  # An empty name creates no class.
  name: dfs
  deletionPolicy: Delete
