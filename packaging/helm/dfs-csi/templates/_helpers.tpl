{{- define "dfs.masters" -}}
{{- if not (and (kindIs "slice" .Values.masters) .Values.masters) -}}
{{- fail "set `masters` to the list of the dfs masters' addresses, such as [master1, master2, master3]" -}}
{{- end -}}
{{- join "," .Values.masters -}}
{{- end -}}

{{/* The host directory of the mounter's mount point and of the descriptor store's socket. */}}
{{- define "dfs.nodeDir" -}}
/var/lib/dfs-csi/{{ .Values.driverName }}/node
{{- end -}}

{{/*
The node's mount of the export. Pods get its parent as a volume: access to the mount blocks while no client runs,
so a container runtime that touched it could never start the replacement.
*/}}
{{- define "dfs.mount" -}}
{{- with .Values.hostMount.path -}}
{{- if or (not (isAbs .)) (eq (dir (clean .)) "/") -}}
{{- fail "`hostMount.path` must be an absolute path whose parent is not /, such as /mnt/kubernetes" -}}
{{- end -}}
{{- clean . -}}
{{- else -}}
{{- include "dfs.nodeDir" . }}/mount
{{- end -}}
{{- end -}}

{{/* The node's credential. Pods get its directory as a volume, because a renewal replaces the file. */}}
{{- define "dfs.credential" -}}
{{- if .Values.hostMount.path -}}
{{- .Values.hostMount.credential -}}
{{- else -}}
/var/lib/dfs-csi/{{ .Values.driverName }}/security/client.credential
{{- end -}}
{{- end -}}

{{- define "dfs.hasSnapshots" -}}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}true{{ end -}}
{{- end -}}

{{/* Takes the root context and a component's name. */}}
{{- define "dfs.labels" -}}
app.kubernetes.io/name: dfs-csi
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{- define "dfs.image" -}}
image: {{ .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end -}}

{{/* The host's network and resolver let the driver start before the pod network and the cluster's DNS. */}}
{{- define "dfs.pod" -}}
hostNetwork: true
dnsPolicy: Default
enableServiceLinks: false
nodeSelector: {{ toJson .Values.nodeSelector }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
{{- end -}}

{{- define "dfs.unprivileged" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  {{- if .Values.seLinuxContext }}
  {{- /* A confined container can read no host directory, and no socket of an unconfined one. */}}
  seLinuxOptions: {type: spc_t}
  {{- end }}
{{- end -}}

{{/*
The probes of a container that serves /csi/csi.sock. Liveness does not depend on the dfs cluster or on the mount, because a restart
would cure neither. It allows 2.5 minutes, so that a busy node does not lose the descriptors that keep its mount alive.
*/}}
{{- define "dfs.probes" -}}
{{- if .Values.probes -}}
readinessProbe:
  exec: {command: [dfs-csi, probe, "--endpoint=unix:///csi/csi.sock", --ready]}
  periodSeconds: 10
  timeoutSeconds: 10
livenessProbe:
  exec: {command: [dfs-csi, probe, "--endpoint=unix:///csi/csi.sock"]}
  periodSeconds: 30
  timeoutSeconds: 10
  failureThreshold: 5
{{- end -}}
{{- end -}}
