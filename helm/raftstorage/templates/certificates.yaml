{{- $tls := include "raftstorage.tls" . | fromYaml -}}
{{- if $tls.issuer }}
{{- $name := include "raftstorage.fullname" . }}
{{- $namespace := .Release.Namespace }}
{{- /* Each host is listed in its short, namespaced and fully qualified forms. All seven voters that the schema allows
       are listed, so that changing replicaCount does not change the certificate. */}}
{{- $services := list $name (printf "%s-peers" $name) (printf "%s-write" $name) (printf "%s-read" $name) (printf "*.%s-replicas" $name) }}
{{- $hosts := $services }}
{{- range $i := until 7 }}{{ $hosts = append $hosts (printf "%s-%d.%s-peers" $name $i $name) }}{{ end }}
{{- $owners := list "peer" "operator" }}
{{- if include "raftstorage.backupEnabled" . }}{{ $owners = append $owners "reader" }}{{ end }}
{{- range $owner := $owners }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $owner }}
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "raftstorage.labels" $ | nindent 4 }}
spec:
  secretName: {{ get $tls $owner }}
  commonName: {{ $name }}-{{ $owner }}
  uris: ["raftstorage:{{ $owner }}"]
  {{- if eq $owner "peer" }}
  # localhost is for commands run in the pod and for kubectl port-forward.
  dnsNames:
    - localhost
    {{- range $hosts }}
    - {{ . | quote }}
    - {{ printf "%s.%s" . $namespace | quote }}
    - {{ printf "%s.%s.svc" . $namespace | quote }}
    - {{ printf "%s.%s.svc.%s" . $namespace $.Values.clusterDomain | quote }}
    {{- end }}
    {{- $ips := list "127.0.0.1" }}
    {{- range $.Values.tls.extraHosts }}
    {{- if regexMatch "^[0-9.]+$|:" . }}
    {{- $ips = append $ips . }}
    {{- else }}
    - {{ . | quote }}
    {{- end }}
    {{- end }}
  ipAddresses: {{ toJson (uniq $ips) }}
  {{- end }}
  usages: [digital signature, client auth{{ if eq $owner "peer" }}, server auth{{ end }}]
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef:
    {{- toYaml $tls.issuer | nindent 4 }}
{{- end }}
{{- end }}
