{{- if include "raftstorage.restoreEnabled" . }}
{{- $restore := .Values.restore }}
{{- $name := printf "%s-restore" (include "raftstorage.fullname" .) }}
{{- $args := list $restore.from "--initial" (printf "--cluster=%s" (include "raftstorage.hookAddresses" .)) "--timeout=300" }}
{{- /* Without a time, the result is empty only if all databases of the backup are, and no other value could help. */}}
{{- with $restore.at }}{{ $args = append $args (printf "--at=%s" .) }}{{ else }}{{ $args = append $args "--allow-empty" }}{{ end }}
{{- $pod := include "raftstorage.task" (dict "root" . "name" "restore" "command" (list "raftstorage" "restore") "args" $args) | fromYaml }}
{{- $_ := set $pod "restartPolicy" "OnFailure" }}
{{- $_ := set $pod "serviceAccountName" $name }}
{{- $_ := set (first $pod.containers) "resources" (include "raftstorage.storeResources" $restore | fromYaml) }}
{{- include "raftstorage.storeAccess" (dict "pod" $pod "values" $restore) }}
{{- $source := dict "name" "RAFTSTORAGE_RESTORE_SOURCE" "value" (include "raftstorage.restoreSource" .) }}
{{- $_ := set (first $pod.containers) "env" (append (first $pod.containers).env $source) }}
{{- /* Init containers run in order, so the databases and quotas follow the restore. */}}
{{- $containers := $pod.containers }}
{{- range include "raftstorage.databaseSteps" . | fromYamlArray }}{{ $containers = concat $containers .pod.containers }}{{ end }}
{{- with initial $containers }}{{ $_ := set $pod "initContainers" . }}{{ end }}
{{- $_ := set $pod "containers" (list (last $containers)) }}
{{- $metadata := include "raftstorage.taskMetadata" (dict "root" . "name" "restore") | fromYaml }}
{{- $template := dict "metadata" $metadata "spec" $pod | toYaml }}
{{ include "raftstorage.storeAccount" (dict "root" . "name" "restore" "values" $restore) }}
---
# Restores all databases, and then lets clients in. The cluster records that, so another run of this Job restores
# nothing. It is no hook and has no deadline, because a restore may take hours.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's pod cannot be changed, so other values need another name.
  name: {{ $name }}-{{ sha256sum $template | trunc 8 }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
    app.kubernetes.io/component: restore
spec:
  # Each attempt resumes the previous attempt.
  backoffLimit: 1000
  template:
    {{- $template | nindent 4 }}
{{- end }}

{{- /* Identifies the restore, so that the nodes notice volumes with the result of another restore. The cluster
       records this text: with any other wording, restored releases would report their restore as refused. */}}
{{- define "raftstorage.restoreSource" }}
{{- with .Values.restore }}
{{- trimSuffix "/" .from }}{{ with .at }} at {{ . }}{{ end }}{{ with .volume }} in {{ toJson . }}{{ end }}
{{- end }}
{{- end }}

{{- /* Renders "true" if the release starts from a backup. The values are missing after an upgrade from an older chart. */}}
{{- define "raftstorage.restoreEnabled" }}
{{- $restore := .Values.restore | default dict }}
{{- if $restore.from }}
{{- $to := dig "to" "" (.Values.backup | default dict) }}
{{- $isSameStore := or (not $restore.volume) (deepEqual $restore.volume (dig "volume" dict (.Values.backup | default dict))) }}
{{- if ne (hasPrefix "/" $restore.from) (not (empty $restore.volume)) }}
{{- fail (printf "restore.volume must be set if, and only if, restore.from is a directory, and restore.from is %s" $restore.from) }}
{{- else if and $isSameStore (eq (trimSuffix "/" $restore.from) (trimSuffix "/" $to)) }}
{{- fail (printf "restore.from and backup.to are both %s, but a restored cluster cannot continue the old backup: set backup.to to a new location" $to) }}
{{- else if dig "site" "" (.Values.follow | default dict) }}
{{- fail "restore.from and follow.site cannot both be set: a secondary site gets its data from the primary site" }}
{{- end -}}
true
{{- end }}
{{- end }}
