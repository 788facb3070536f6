{{- with .Values.backup.claim -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "shardraft.store" $ }}-backup
  {{- include "shardraft.objectLabels" (list $ "backup") | nindent 2 }}
spec:
  schedule: {{ quote $.Values.backup.schedule }}
  suspend: {{ $.Values.restoring }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      {{- include "shardraft.objectLabels" (list $ "backup") | nindent 6 }}
    spec:
      backoffLimit: 2
      # A Job whose pod cannot start would otherwise suppress all later backups. This is 23 hours.
      activeDeadlineSeconds: 82800
      template:
        {{- $command := list "sh" "-c" ($.Files.Get "files/backup.sh") "backup" (toString $.Values.backup.keep) }}
        {{- include "shardraft.adminPod" (dict "root" $ "component" "backup" "command" $command "claim" .) | nindent 8 }}
{{- if $.Values.restoring }}
---
# Lets kubectl exec read the backups.
apiVersion: v1
kind: Pod
{{- $idle := list "sh" "-c" (include "shardraft.idle" $) }}
{{- $pod := include "shardraft.adminPod" (dict "root" $ "component" "backups" "command" $idle "claim" .) | fromYaml }}
{{- $_ := set $pod.metadata "name" (print (include "shardraft.store" $) "-backups") }}
{{ toYaml $pod }}
{{- end }}
{{- end }}
