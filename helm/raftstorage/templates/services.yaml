{{- $name := include "raftstorage.fullname" . -}}
# Headless service that gives each voter a DNS name. The names must resolve before the pods are ready, because
# readiness requires a leader, and electing a leader requires reaching the other nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "raftstorage.selector" . | nindent 4 }}
  ports:
    {{- include "raftstorage.peerPorts" . | nindent 4 }}
---
# One name for all running nodes, ready or not, so that a client with only this name can connect while there is no leader.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
    app.kubernetes.io/component: all
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "raftstorage.clusterLabel" . | nindent 4 }}
  ports:
    {{- include "raftstorage.grpcPort" . | nindent 4 }}
{{- range $role := list "write" "read" }}
---
{{- if eq $role "write" }}
# Entry point for writers. It selects every ready voter, and any node redirects clients to the leader. Selecting only the
# leader would require a process with API access to move a label, and the label would always lag.
{{- else }}
# Entry point for readers. Every ready node, including read replicas, serves reads from the state that it has applied.
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $role }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $role }}
  {{- with $.Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.service.type }}
  selector:
    {{- /* Pods from charts that predate read replicas have no cluster label, and must stay selected during an upgrade. */}}
    {{- if and (eq $role "read") (int (include "raftstorage.readReplicas" $)) }}
    {{- include "raftstorage.clusterLabel" $ | nindent 4 }}
    {{- else }}
    {{- include "raftstorage.selector" $ | nindent 4 }}
    {{- end }}
  ports:
    {{- include "raftstorage.grpcPort" $ | nindent 4 }}
{{- end }}
