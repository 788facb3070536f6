{{- with .Values.backup.claim -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Release.Name }}-backup
spec:
  schedule: {{ quote $.Values.backup.schedule }}
  suspend: {{ $.Values.restoring }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A Job whose pod cannot start would otherwise suppress all later backups. This is 23 hours.
      activeDeadlineSeconds: 82800
      template:
        metadata:
          labels: {app: {{ $.Release.Name }}-backup}
          annotations: {{ toJson $.Values.podAnnotations }}
        spec:
          {{- $command := list "sh" "-c" ($.Files.Get "files/backup.sh") "backup" (toString $.Values.backup.keep) }}
          {{- include "shardraft.adminPod" (list $ $command .) | nindent 10 }}
{{- if $.Values.restoring }}
---
# Lets kubectl exec read the backups.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $.Release.Name }}-backups
spec:
  {{- include "shardraft.adminPod" (list $ (list "sh" "-c" (include "shardraft.idle" $)) .) | nindent 2 }}
{{- end }}
{{- end }}
