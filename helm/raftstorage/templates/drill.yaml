{{- $drill := .Values.drill | default dict }}
{{- if $drill.enabled }}
{{- $name := include "raftstorage.fullname" . }}
{{- $kind := $drill.name | default "kill-leader" }}
{{- if eq $kind "lost-standby" }}
{{- if not (int (include "raftstorage.readReplicas" .)) }}
{{- fail "drill.name=lost-standby stops a read replica, but readReplicas.count is 0" }}
{{- end }}
{{- else if eq (int .Values.replicaCount) 1 }}
{{- fail (printf "drill.name=%s stops a voter, but replicaCount is 1: no node would be left" $kind) }}
{{- end }}
{{- $pods := list }}
{{- range $i := until (int .Values.replicaCount) }}{{ $pods = append $pods (printf "%s-%d" $name $i) }}{{ end }}
{{- range $i := until (int (include "raftstorage.readReplicas" .)) }}{{ $pods = append $pods (printf "%s-replica-%d" $name $i) }}{{ end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-drill
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
automountServiceAccountToken: false
---
# The drill may delete this release's node pods and run commands in them. It cannot change other pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-drill
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [services]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods]
    verbs: [delete]
    resourceNames:
      {{- toYaml $pods | nindent 6 }}
  {{- if ne $kind "rolling-restart" }}
  # The drill kills a node by running a command in its container. A WebSocket request needs both verbs.
  - apiGroups: [""]
    resources: [pods/exec]
    verbs: [get, create]
    resourceNames:
      {{- toYaml $pods | nindent 6 }}
  {{- end }}
  {{- if eq $kind "lose-disk" }}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [delete]
    resourceNames:
      {{- range $pods }}
      - data-{{ . }}
      {{- end }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-drill
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-drill
    namespace: {{ .Release.Namespace | quote }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-drill
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-drill
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
spec:
  schedule: {{ $drill.schedule | default "0 5 * * 1" | quote }}
  {{- include "raftstorage.cronJobSettings" . | nindent 2 }}
  jobTemplate:
    spec:
      # Do not retry: a successful second run could hide a failed first run.
      backoffLimit: 0
      {{- /* lose-disk verifies all data before each deletion, so it gets the time limit of the verify job. */}}
      activeDeadlineSeconds: {{ ternary 82800 3600 (eq $kind "lose-disk") }}
      template:
        metadata:
          {{- include "raftstorage.taskMetadata" (dict "root" . "name" "drill") | nindent 10 }}
        spec:
          {{- /* As an aliased subchart, target the full name, because the parent release may contain several clusters. */}}
          {{- $of := ternary .Release.Name $name (eq .Chart.Name "raftstorage") }}
          {{- $target := printf "--target=kubernetes:%s/%s%s" .Release.Namespace $of (ternary "" "/DATABASE" (empty .Values.databases)) }}
          {{- $command := include "raftstorage.testCommand" (dict "root" . "command" (list "raftstorage" "drill")) | fromYamlArray }}
          {{- $args := list $kind $target "--yes" (printf "--max-gap=%s" ($drill.maxGap | default "5s")) }}
          {{- /* After SIGTERM, the drill stops its clients, checks their commits and prints its report. */}}
          {{- include "raftstorage.task" (dict "root" . "name" "drill" "command" $command "afterRestore" true "args" $args "account" (printf "%s-drill" $name) "memory" "1Gi" "graceSeconds" 300) | nindent 10 }}
{{- end }}
