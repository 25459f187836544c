{{- if dig "enabled" false (.Values.networkPolicy | default dict) }}
# Restricts ingress to the nodes. Kubernetes always admits traffic from a pod's own machine, such as probes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "raftstorage.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "raftstorage.clusterLabel" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: grpc
        # Linkerd and Istio's ambient mode carry meshed traffic on these ports.
        - port: 4143
        - port: 15008
      from:
        # The other nodes, and the release's Jobs.
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: {{ .Release.Name | quote }}
        {{- with .Values.networkPolicy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - podSelector: {}
        {{- end }}
    - ports:
        - port: metrics
      {{- with .Values.networkPolicy.metrics }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    # Istio's ambient mode gives the probes these source addresses, so they no longer count as the machine's.
    - ports:
        - port: {{ include "raftstorage.probePort" . }}
      from:
        - ipBlock: {cidr: 169.254.7.127/32}
        - ipBlock: {cidr: "fd16:9254:7127:1337:ffff:ffff:ffff:ffff/128"}
{{- if include "raftstorage.backupEnabled" . }}
---
# Allows backup pods to reach the nodes, DNS and their object store, even in a namespace that denies egress by default.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "raftstorage.fullname" . }}-backup
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [backup, backup-try]}
  policyTypes: [Egress]
  egress:
    - ports:
        - port: {{ int .Values.ports.grpc }}
        - port: 4143
        - port: 15008
      to:
        - podSelector:
            matchLabels:
              {{- include "raftstorage.clusterLabel" . | nindent 14 }}
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
    {{- if not (hasPrefix "/" .Values.backup.to) }}
    {{- with .Values.networkPolicy.stores }}
    - to:
        {{- toYaml . | nindent 8 }}
    {{- else }}
    - {}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
