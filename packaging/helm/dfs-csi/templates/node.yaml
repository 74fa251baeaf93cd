{{- $mount := include "dfs.mount" . }}
{{- $kubelet := clean .Values.kubeletDir }}
{{- $pluginDir := printf "%s/plugins/%s" $kubelet .Values.driverName }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "dfs.labels" (list . "node") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "dfs.labels" (list . "node") | nindent 6 }}
  # A finished rollout permits replacing the mounters, so it includes time for them to deposit their descriptors again.
  minReadySeconds: 10
  template:
    metadata:
      labels: {{- include "dfs.labels" (list . "node") | nindent 8 }}
    spec:
      {{- include "dfs.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations: {{ toJson .Values.node.tolerations }}
      containers:
        - name: plugin
          {{- include "dfs.image" . | nindent 10 }}
          command:
            - dfs-csi
            - node
            - --name={{ .Values.driverName }}
            - --node-id=$(NODE_NAME)
            - --mount=/host{{ $mount }}
            - --endpoint=unix:///csi/csi.sock
            - --kubelet-endpoint={{ $pluginDir }}/csi.sock
            # The kubelet sends this path, percent-encoded, as the HTTP/2 authority. The driver accepts percent signs only before an @.
            - --registration-socket=/registration/{{ .Values.driverName }}@reg.sock
            {{- if not .Values.hostMount.path }}
            - --fd-store=/host{{ include "dfs.nodeDir" . }}/fd-store.sock
            {{- end }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext:
            privileged: true
          {{- include "dfs.probes" . | nindent 10 }}
          resources: {{ toJson .Values.node.resources }}
          volumeMounts:
            - {name: mount-parent, mountPath: {{ print "/host" (dir $mount) | quote }}, mountPropagation: HostToContainer}
            - {name: pods, mountPath: {{ print $kubelet "/pods" | quote }}, mountPropagation: Bidirectional}
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - name: mount-parent
          hostPath: {path: {{ dir $mount | quote }}, type: DirectoryOrCreate}
        - name: pods
          hostPath: {path: {{ print $kubelet "/pods" | quote }}, type: Directory}
        - name: socket
          hostPath: {path: {{ $pluginDir | quote }}, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: {{ print $kubelet "/plugins_registry" | quote }}, type: Directory}
