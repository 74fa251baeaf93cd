{{- with .Values.storageClass }}
{{- if .name }}
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ .default | quote }}
provisioner: {{ $.Values.driverName }}
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
{{- with .parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ $key }}: {{ $value | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if and .Values.snapshotClass.name (include "dfs.hasSnapshots" .) }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.snapshotClass.name }}
driver: {{ .Values.driverName }}
deletionPolicy: {{ .Values.snapshotClass.deletionPolicy }}
{{- end }}
