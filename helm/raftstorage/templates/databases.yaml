{{- /* A restore may take longer than a hook may, so its Job runs these steps itself. */}}
{{- if not (include "raftstorage.restoreEnabled" .) }}
{{- range $step := include "raftstorage.databaseSteps" . | fromYamlArray }}
{{- with $ }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "raftstorage.fullname" . }}-{{ $step.name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-weight: {{ $step.weight | quote }}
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
      {{- include "raftstorage.taskMetadata" (dict "root" . "name" $step.name) | nindent 6 }}
    spec:
      {{- toYaml $step.pod | nindent 6 }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A YAML list of the pods that create the missing databases and set the quotas. None drops a database. On a
       secondary site, the follower creates the databases that the primary site has. */}}
{{- define "raftstorage.databaseSteps" }}
{{- $steps := list }}
{{- if not (dig "site" "" (.Values.follow | default dict)) }}
{{- with .Values.databases }}
{{- $steps = append $steps (dict "name" "databases" "weight" "0" "verb" "create" "args" (append . "--if-missing")) }}
{{- end }}
{{- with .Values.quotas }}
{{- $settings := list }}
{{- range $name, $size := . }}{{ $settings = append $settings (printf "%s=%s" $name (include "raftstorage.size" $size)) }}{{ end }}
{{- $steps = append $steps (dict "name" "quotas" "weight" "1" "verb" "quota" "args" $settings) }}
{{- end }}
{{- end }}
{{- range $steps }}
{{- $args := concat .args (list (printf "--cluster=%s" (include "raftstorage.hookAddresses" $)) "--timeout=120") }}
{{- $task := dict "root" $ "name" .verb "command" (list "raftstorage" "database" .verb) "args" $args }}
{{- $_ := set . "pod" (include "raftstorage.task" $task | fromYaml) }}
{{- end }}
{{- toYaml $steps }}
{{- end }}
