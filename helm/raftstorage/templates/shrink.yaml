{{- $before := int (include "raftstorage.previousVoters" .) }}
{{- $replicasBefore := int (include "raftstorage.previousReadReplicas" .) }}
{{- if include "raftstorage.departingNodes" (dict "root" . "voters" $before "replicas" $replicasBefore) }}
{{ include "raftstorage.removalJob" (dict "root" . "name" "shrink" "hook" "pre-upgrade" "voters" $before "replicas" $replicasBefore) }}
{{- end }}
{{- /* A rollback renders nothing: Helm runs the hook stored with the target revision. That hook cannot know the future
       node count, so it lists every node that the schema allows. Nodes that are not members are ignored. */}}
{{- $rollback := dict "root" . "name" "rollback" "hook" "pre-rollback" "voters" (max 7 $before) "replicas" (max 16 $replicasBefore) }}
{{- if include "raftstorage.departingNodes" $rollback }}
---
{{ include "raftstorage.removalJob" $rollback }}
{{- end }}

{{- /* A YAML list of the addresses of the nodes to remove, given the previous counts `voters` and `replicas`. */}}
{{- define "raftstorage.departingNodes" }}
{{- range $i := untilStep (int .root.Values.replicaCount) (int .voters) 1 }}
- {{ include "raftstorage.member" (dict "root" $.root "ordinal" $i) }}
{{- end }}
{{- range $i := untilStep (int (include "raftstorage.readReplicas" .root)) (int .replicas) 1 }}
- {{ include "raftstorage.fullname" $.root }}-replica-{{ $i }}.{{ include "raftstorage.replicaDomain" $.root }}
{{- end }}
{{- end }}

{{- define "raftstorage.removalJob" }}
{{- with .root }}
# Removes the departing nodes from the cluster while they are still running. A pod that was simply stopped would count
# as a member that is down, and too many of those would break the quorum.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "raftstorage.fullname" . }}-{{ $.name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $.hook }}
    # Delete the Job on failure too, which includes Helm's --timeout: no node may be removed after Helm has given up.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 5
  # Fail before Helm's default timeout of 300 s, so that Helm reports the reason.
  activeDeadlineSeconds: 240
  template:
    metadata:
      {{- include "raftstorage.taskMetadata" (dict "root" . "name" $.name) | nindent 6 }}
    spec:
      {{- $args := include "raftstorage.departingNodes" $ | fromYamlArray }}
      {{- $args = concat $args (list (printf "--cluster=%s" (include "raftstorage.addresses" .)) "--timeout=30") }}
      {{- $command := list "raftstorage" "member" "leave" }}
      {{- if eq $.hook "pre-rollback" }}
      {{- /* Exit status 3 means that there is no leader and none of these pods exists. A rollback must work when nothing runs. */}}
      {{- $command = list "sh" "-c" `raftstorage member leave "$@" || [ $? -eq 3 ]` "raftstorage" }}
      {{- end }}
      {{- include "raftstorage.task" (dict "root" . "name" "leave" "command" $command "args" $args) | nindent 6 }}
{{- end }}
{{- end }}
