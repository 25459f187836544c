{{- $metrics := .Values.metrics | default dict }}
{{- $alerts := $metrics.alerts | default dict }}
{{- if and $alerts.enabled (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1") }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "raftstorage.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
    {{- with $alerts.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- /* The file is not rendered as a template: the expressions in braces are for Prometheus. */}}
  {{- $rules := .Files.Get "files/alerts.yaml" }}
  {{- if include "raftstorage.backupEnabled" . }}
  {{- /* A new database has no backup until the next run. */}}
  {{- $seconds := ternary 600 (add 3600 (include "raftstorage.backupInterval" .)) (.Values.backup.follow | default false) }}
  {{- $rules = regexReplaceAll "(raftstorage_database_lacks_backup.*\n +for:) \\S+" $rules (printf "${1} %ds" (int64 $seconds)) }}
  {{- end }}
  {{- with $alerts.runbookUrl }}
  {{- $rules = regexReplaceAll "( +)runbook: docs/operations/alerts.md(#.+)" $rules (printf "$0\n${1}runbook_url: %s$2" (replace "$" "$$" .)) }}
  {{- end }}
  {{- $rules = fromYaml $rules }}
  {{- $targets := printf `label_replace(label_replace(vector(1), "namespace", "%s", "", ""), "job", "%s-peers", "", "")` .Release.Namespace (include "raftstorage.fullname" .) }}
  {{- range (first $rules.groups).rules }}
  {{- /* A connection keeps the certificate with which it began, long after cert-manager has renewed it. */}}
  {{- if and (eq .alert "RaftStorageCertificateEnds") (include "raftstorage.tls" $ | fromYaml).issuer }}
  {{- $_ := set . "expr" (splitList "\nor min by (namespace, job, client)" .expr | first) }}
  {{- end }}
  {{- /* Only the chart's ServiceMonitor gives the nodes known labels. Applications have labels of their own. */}}
  {{- if and (dig "serviceMonitor" "enabled" false $metrics) (not (contains "raftstorage_client_" .expr)) }}
  {{- $_ := set . "expr" (printf "(%s)\nand on (namespace, job) %s" (trim .expr) $targets) }}
  {{- end }}
  {{- end }}
  {{- toYaml $rules | nindent 2 }}
{{- end }}
