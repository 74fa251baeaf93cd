apiVersion: v2
name: dfs-csi
description: The CSI driver for a dfs cluster that runs outside Kubernetes
type: application
version: 0.1.0
kubeVersion: ">=1.26.0-0"
