{{- $name := .Release.Name }}
{{- $replicas := int .Values.hosts.replicas }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $former := dig "spec" "replicas" $replicas $installed | int }}
{{- /* Such an upgrade stops no host, so it may repair a cluster that would fail the checks. */}}
{{- $isHarmless := and $installed (eq $former $replicas) (eq .Values.hosts.updateStrategy "OnDelete") }}
{{- $options := list $name .Release.Namespace (print "--replicas=" $replicas) (print "--processes=" .Values.hosts.processes) }}
{{- if eq .Values.tls.mode "none" }}{{ $options = append $options "--insecure" }}{{ end }}
{{- if .Values.restoring }}{{ $options = append $options "--restoring" }}{{ end }}
{{- range untilStep $former $replicas 1 }}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name (add1 .)) }}
{{- $options = append $options (print "--kept-volume=" (add1 .)) }}
{{- end }}
{{- end }}
{{- range $event := list "pre-upgrade" "post-upgrade" "pre-rollback" "post-rollback" }}
{{- /* A rollback runs the hooks as they were rendered for its revision, so their lookups are out of date. */}}
{{- $count := print "--former-replicas=" (hasSuffix "rollback" $event | ternary $replicas $former) }}
{{- $command := concat (list "python3" "-c" ($.Files.Get "files/hook.py") $event $count) $options }}
{{- if not (or (and $.Values.restoring (ne $event "pre-rollback")) (and $isHarmless (hasSuffix "upgrade" $event))) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $event }}
  annotations:
    helm.sh/hook: {{ $event }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # A hook whose image cannot be pulled must not run long after Helm has given up.
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: {app: {{ $name }}-hook}
      annotations: {{ toJson $.Values.podAnnotations }}
    spec:
      {{- include "shardraft.adminPod" (list $ $command "") | nindent 6 }}
{{- end }}
{{- end }}
