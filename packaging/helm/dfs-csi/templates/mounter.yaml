{{- if not .Values.hostMount.path }}
{{- $diskCache := .Values.mounter.diskCache | default dict }}
{{- $credential := include "dfs.credential" . }}
{{- $nodeDir := include "dfs.nodeDir" . }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-mounter
  namespace: {{ .Release.Namespace }}
  labels: {{- include "dfs.labels" (list . "mounter") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "dfs.labels" (list . "mounter") | nindent 6 }}
  # The mount survives only while the mounter or the node plugin runs, so an upgrade must not replace both at once.
  updateStrategy:
    type: OnDelete
  template:
    metadata:
      labels: {{- include "dfs.labels" (list . "mounter") | nindent 8 }}
    spec:
      {{- include "dfs.pod" . | nindent 6 }}
      # The client inspects the processes that call it.
      hostPID: true
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations: {{ toJson .Values.node.tolerations }}
      initContainers:
        - name: join
          {{- include "dfs.image" . | nindent 10 }}
          command:
            - sh
            - -c
            - test -e "$1" || exec dfs join --token-file /token/token --credential "$1" --master "$2"
            - join
            - {{ $credential | quote }}
            - {{ include "dfs.masters" . | quote }}
          {{- include "dfs.unprivileged" . | nindent 10 }}
          volumeMounts:
            - {name: token, mountPath: /token, readOnly: true}
            - {name: credential, mountPath: {{ dir $credential | quote }}}
      containers:
        - name: mounter
          {{- include "dfs.image" . | nindent 10 }}
          command:
            - dfs-fuse
            - --foreground
            - --supervise
            - --replace-dead
            - --fd-store={{ $nodeDir }}/fd-store.sock
            - --master={{ include "dfs.masters" . }}
            - --credential={{ $credential }}
            - -o
            - {{ prepend .Values.mounter.options "submounts" | join "," | quote }}
            {{- with .Values.seLinuxContext }}
            - -o
            - {{ printf "context=%q" . | quote }}
            {{- end }}
            {{- if $diskCache.dir }}
            - -o
            - {{ printf "cachedir=/disk-cache,cachesize=%s" (toString ($diskCache.size | default "auto")) | quote }}
            {{- end }}
            - --pid-file=/tmp/dfs-fuse.pid
            - {{ include "dfs.mount" . }}
          {{- if .Values.probes }}
          # The client writes the file once it serves the mount. There is no liveness probe: the supervisor replaces a crashed
          # client, and any access to the mount blocks while the cluster is down.
          readinessProbe:
            exec: {command: [sh, -c, test -s /tmp/dfs-fuse.pid]}
            periodSeconds: 10
            timeoutSeconds: 10
          {{- end }}
          securityContext:
            privileged: true
          resources: {{ toJson .Values.mounter.resources }}
          volumeMounts:
            - {name: node, mountPath: {{ $nodeDir | quote }}, mountPropagation: Bidirectional}
            - {name: credential, mountPath: {{ dir $credential | quote }}}
            {{- if $diskCache.dir }}
            - {name: disk-cache, mountPath: /disk-cache}
            {{- end }}
      volumes:
        {{- if $diskCache.dir }}
        - name: disk-cache
          hostPath: {path: {{ $diskCache.dir | quote }}, type: DirectoryOrCreate}
        {{- end }}
        - name: node
          hostPath: {path: {{ $nodeDir | quote }}, type: DirectoryOrCreate}
        - name: credential
          hostPath: {path: {{ dir $credential | quote }}, type: DirectoryOrCreate}
        - name: token
          secret: {secretName: {{ .Values.mounter.tokenSecret | quote }}, optional: true, defaultMode: 0400}
{{- end }}
