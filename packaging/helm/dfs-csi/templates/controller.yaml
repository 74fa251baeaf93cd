{{- $credential := include "dfs.credential" . }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-controller
  namespace: {{ .Release.Namespace }}
  labels: {{- include "dfs.labels" (list . "controller") | nindent 4 }}
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels: {{- include "dfs.labels" (list . "controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.labels" (list . "controller") | nindent 8 }}
    spec:
      {{- include "dfs.pod" . | nindent 6 }}
      {{- if .Values.sidecars.enabled }}
      serviceAccountName: {{ .Release.Name }}-controller
      {{- else }}
      automountServiceAccountToken: false
      {{- end }}
      priorityClassName: system-cluster-critical
      tolerations: {{ toJson .Values.controller.tolerations }}
      # The credential and the socket belong to root.
      securityContext:
        runAsUser: 0
      containers:
        - name: controller
          {{- include "dfs.image" . | nindent 10 }}
          command:
            - dfs-csi
            - controller
            - --name={{ .Values.driverName }}
            - --endpoint=unix:///csi/csi.sock
            - --master={{ include "dfs.masters" . }}
            - --credential={{ $credential }}
          {{- include "dfs.unprivileged" . | nindent 10 }}
          {{- include "dfs.probes" . | nindent 10 }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: credential, mountPath: {{ dir $credential | quote }}}
        {{- if .Values.sidecars.enabled }}
        {{- range $name := list "provisioner" "resizer" (and (include "dfs.hasSnapshots" .) "snapshotter") | compact }}
        - name: {{ $name }}
          image: {{ get $.Values.sidecars $name | quote }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=60s
            {{- if eq $name "resizer" }}
            # Volumes can grow while in use, so the resizer need not watch pods.
            - --handle-volume-inuse-error=false
            {{- end }}
          {{- include "dfs.unprivileged" $ | nindent 10 }}
          resources: {{ toJson $.Values.sidecars.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
        {{- end }}
      volumes:
        - name: socket
          emptyDir: {}
        - name: credential
          hostPath: {path: {{ dir $credential | quote }}, type: DirectoryOrCreate}
