{{- /* The `pack` values are missing after `helm upgrade --reuse-values` from an older chart. */}}
{{- $pack := .Values.pack | default dict }}
{{- if $pack.days }}
{{- $args := list "--scheduled" (printf "--days=%d" (int $pack.days)) (printf "--addresses=%s" (include "raftstorage.addresses" .)) }}
{{- range $pack.collect }}{{ $args = append $args (printf "--collect-in=%s" .) }}{{ end }}
# Removes old history from all databases.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "raftstorage.fullname" . }}-pack
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
spec:
  schedule: {{ $pack.schedule | default "0 3 * * *" | quote }}
  {{- include "raftstorage.cronJobSettings" . | nindent 2 }}
  jobTemplate:
    spec:
      # A pod that cannot start never fails, and its Job would block all later runs.
      activeDeadlineSeconds: 82800
      backoffLimit: 3
      template:
        metadata:
          {{- include "raftstorage.taskMetadata" (dict "root" . "name" "pack") | nindent 10 }}
        spec:
          {{- include "raftstorage.task" (dict "root" . "name" "pack" "command" (list "raftstorage" "pack") "args" $args) | nindent 10 }}
{{- end }}
