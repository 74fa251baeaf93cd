apiVersion: v2
name: dfs-csi
description: The CSI driver for a dfs cluster that runs outside Kubernetes
type: application
# A release's chart has the version of dfs.
version: 0.1.0
# Older kubelets cannot call the node plugin's registration socket.
kubeVersion: ">=1.29.0-0"
