{{- $name := print .Release.Name "-learner" }}
{{- $learners := .Values.learners }}
{{- $secrets := list . (dict "learner" "learners" "gateway" "gateway") }}
{{- /* Keep the count of kubectl scale or of an autoscaler, unless this upgrade changes the value. */}}
{{- $replicas := $learners.replicas }}
{{- $former := lookup "v1" "ConfigMap" .Release.Namespace .Release.Name | dig "data" "learners" "" }}
{{- if eq $former (toString $replicas) }}
{{- $replicas = lookup "apps/v1" "Deployment" .Release.Namespace $name | dig "spec" "replicas" $replicas }}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-http
spec:
  selector: {app: {{ $name }}}
  {{- if eq $learners.kind "DaemonSet" }}
  internalTrafficPolicy: Local
  {{- end }}
  ports:
    - {name: {{ include "shardraft.scheme" . }}, port: 7480}
---
apiVersion: apps/v1
kind: {{ $learners.kind }}
metadata:
  name: {{ $name }}
spec:
  {{- if eq $learners.kind "Deployment" }}
  replicas: {{ $replicas }}
  {{- end }}
  # A new learner copies all data, so learners are replaced one at a time, and each serves until its successor is ready.
  {{ eq $learners.kind "Deployment" | ternary "strategy" "updateStrategy" }}:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
      {{- include "shardraft.annotations" . | nindent 6 }}
    spec:
      terminationGracePeriodSeconds: 75
      {{- include "shardraft.pod" . | nindent 6 }}
      {{- include "shardraft.nodes" $learners | nindent 6 }}
      containers:
        - name: learner
          {{- include "shardraft.container" . | nindent 10 }}
          args:
            - learner
            - --advertise=$(POD_IP):7400
            - --parent={{ include "shardraft.endpoints" . }}
            {{- include "shardraft.options" (list . "learner") | nindent 12 }}
          {{- include "shardraft.probes" (list . "/readyz") | nindent 10 }}
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            {{- if ne .Values.tls.mode "none" }}
            - {name: SHARDRAFT_CERTIFICATES, value: /etc/shardraft/gateway}
            {{- end }}
            {{- include "shardraft.variables" (list . (print $name "-http") "SHARDRAFT_LEARNER_" $learners.env) | nindent 12 }}
          resources:
            {{- toYaml $learners.resources | nindent 12 }}
          volumeMounts:
            {{- include "shardraft.mounts" $secrets | nindent 12 }}
            - {name: files, mountPath: /etc/shardraft/files, readOnly: true}
      volumes:
        - {name: data, emptyDir: {}}
        - {name: files, configMap: {name: {{ .Release.Name }}, items: [{key: settings.toml, path: settings.toml}]}}
        {{- include "shardraft.volumes" $secrets | nindent 8 }}
