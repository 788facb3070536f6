{{- $name := print (include "shardraft.store" .) "-learner" }}
{{- $learners := .Values.learners }}
{{- /* Keep the count of kubectl scale or of an autoscaler, unless this upgrade changes the value. */}}
{{- $replicas := $learners.replicas }}
{{- $former := lookup "v1" "ConfigMap" .Release.Namespace (include "shardraft.store" .) | dig "data" "learners" "" }}
{{- if eq $former (toString $replicas) }}
{{- $replicas = lookup "apps/v1" "Deployment" .Release.Namespace $name | dig "spec" "replicas" $replicas }}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-http
  {{- include "shardraft.objectLabels" (list $ "learner") | nindent 2 }}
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
  {{- include "shardraft.objectLabels" (list $ "learner") | nindent 2 }}
spec:
  {{- if and (eq $learners.kind "Deployment") (not $learners.autoscaled) }}
  replicas: {{ $replicas }}
  {{- end }}
  # A new learner copies all data, so learners are replaced one at a time, and each serves until its successor is ready.
  {{ eq $learners.kind "Deployment" | ternary "strategy" "updateStrategy" }}:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    {{- include "shardraft.podTemplate" (list (include "shardraft.defaultLearnerPod" .) $learners.podTemplate) | nindent 4 }}

{{- define "shardraft.defaultLearnerPod" -}}
{{- $name := print (include "shardraft.store" .) "-learner" }}
{{- $learners := .Values.learners }}
{{- $secrets := list . (dict "learner" "learners" "gateway" "gateway") -}}
metadata:
  {{- include "shardraft.podLabels" (list . "learner" $name) | nindent 2 }}
  {{- include "shardraft.annotations" . | nindent 2 }}
spec:
  terminationGracePeriodSeconds: 75
  {{- include "shardraft.pod" . | nindent 2 }}
  {{- include "shardraft.nodes" $learners | nindent 2 }}
  containers:
    - name: learner
      {{- include "shardraft.container" . | nindent 6 }}
      args:
        - learner
        - --advertise=$(POD_IP):7400
        - --parent={{ include "shardraft.endpoints" . }}
        {{- include "shardraft.options" (list . "learner") | nindent 8 }}
      {{- include "shardraft.probes" (list . "/readyz") | nindent 6 }}
      env:
        - name: POD_IP
          valueFrom:
            fieldRef: {fieldPath: status.podIP}
        {{- if ne .Values.tls.mode "none" }}
        - {name: SHARDRAFT_CERTIFICATES, value: /etc/shardraft/gateway}
        {{- end }}
        {{- include "shardraft.variables" (list . (print $name "-http") "SHARDRAFT_LEARNER_" $learners.env) | nindent 8 }}
      resources:
        {{- toYaml $learners.resources | nindent 8 }}
      volumeMounts:
        {{- include "shardraft.mounts" $secrets | nindent 8 }}
        - {name: files, mountPath: /etc/shardraft/files, readOnly: true}
  volumes:
    - {name: data, emptyDir: {}}
    - {name: files, configMap: {name: {{ include "shardraft.store" . }}, items: [{key: settings.toml, path: settings.toml}]}}
    {{- include "shardraft.volumes" $secrets | nindent 4 }}
{{- end }}
