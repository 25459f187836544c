{{- /* On a secondary site, the follower creates the databases that the primary site has. */}}
{{- if not (dig "site" "" (.Values.follow | default dict)) }}
{{- with .Values.databases }}
# Creates the databases that do not exist yet. It never drops a database.
{{- include "raftstorage.databaseHook" (dict "root" $ "name" "databases" "weight" 0 "verb" "create" "args" (append . "--if-missing")) }}
{{- end }}
{{- with .Values.quotas }}
{{- $settings := list }}
{{- range $name, $size := . }}{{ $settings = append $settings (printf "%s=%s" $name $size) }}{{ end }}
---
{{- include "raftstorage.databaseHook" (dict "root" $ "name" "quotas" "weight" 1 "verb" "quota" "args" $settings) }}
{{- end }}
{{- end }}

{{- /* A Job that runs `raftstorage database VERB ARGS` after each install and upgrade. */}}
{{- define "raftstorage.databaseHook" }}
{{- $hook := . }}
{{- with .root }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "raftstorage.fullname" . }}-{{ $hook.name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-weight: {{ $hook.weight | quote }}
    # A failed Job is kept, because its log says why the cluster refused the names.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  # The cluster refuses the command until all nodes support it, as during an upgrade.
  backoffLimit: 5
  # Fail before Helm's default timeout of 300 s, so that Helm reports the reason.
  activeDeadlineSeconds: 240
  template:
    metadata:
      {{- include "raftstorage.taskMetadata" (dict "root" . "name" $hook.name) | nindent 6 }}
    spec:
      {{- /* Include the service, because a DNS cache may still have outdated answers for the names of new pods. */}}
      {{- $addresses := printf "%s,%s" (include "raftstorage.service" (dict "root" . "of" "-write")) (include "raftstorage.addresses" .) }}
      {{- $args := concat $hook.args (list (printf "--addresses=%s" $addresses) "--timeout=120") }}
      {{- $command := list "raftstorage" "database" $hook.verb }}
      {{- include "raftstorage.task" (dict "root" . "name" $hook.verb "command" $command "args" $args) | nindent 6 }}
{{- end }}
{{- end }}
