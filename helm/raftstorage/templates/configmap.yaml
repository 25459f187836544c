# The replica counts, which each pod reads at startup. In the pod template, changing them would restart every pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "raftstorage.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
  {{- /* Rendered manifests have no release notes, and Kustomize drops comments. */}}
  {{- with include "raftstorage.monitoringWarning" . }}
  annotations:
    raftstorage/warning: {{ quote . }}
  {{- end }}
data:
  replicas: {{ int .Values.replicaCount | quote }}
  readReplicas: {{ include "raftstorage.readReplicas" . | quote }}
  # No pod reads these. Otherwise they would change only the hooks, which Argo CD does not compare.
  databases: {{ .Values.databases | default list | toJson | quote }}
  quotas: {{ .Values.quotas | default dict | toJson | quote }}
