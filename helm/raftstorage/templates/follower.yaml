{{- $follow := .Values.follow | default dict }}
{{- if $follow.site }}
{{- if and .Values.databases (hasSuffix "/1" $follow.site) (not (contains "://" $follow.site)) }}
{{- fail (printf "follow.site (%s) names only the default database, but with `databases` the site replicates all of them: remove /1, or unset `databases`" $follow.site) }}
{{- end }}
{{- $name := include "raftstorage.fullname" . }}
{{- $args := list $follow.site (printf "--cluster=%s" (include "raftstorage.addresses" .)) }}
{{- if .Values.databases }}{{ $args = append $args "--all" }}{{ end }}
{{- if $follow.tlsSecretName }}{{ $args = append $args "--site-tls=/site-tls" }}{{ end }}
{{- $task := dict "root" . "name" "follower" "command" (list "raftstorage" "follow") "args" $args "memory" "1Gi" }}
{{- $pod := include "raftstorage.task" $task | fromYaml }}
{{- $container := first $pod.containers }}
{{- $_ := set $pod "restartPolicy" "Always" }}
{{- with $follow.tlsSecretName }}
{{- $_ := set $pod "volumes" (append $pod.volumes (dict "name" "site-tls" "secret" (dict "secretName" .))) }}
{{- $mount := dict "name" "site-tls" "mountPath" "/site-tls" "readOnly" true }}
{{- $_ := set $container "volumeMounts" (append $container.volumeMounts $mount) }}
{{- end }}
{{- if contains "://" $follow.site }}
{{- $_ := set $pod "serviceAccountName" (printf "%s-follower" $name) }}
{{- include "raftstorage.storeAccess" (dict "pod" $pod "values" $follow) }}
{{ include "raftstorage.storeAccount" (dict "root" . "name" "follower" "values" $follow) }}
---
{{- end }}
# Replicates from the primary site to this cluster, and fences the old primary after this cluster is promoted.
{{ include "raftstorage.deployment" (dict "root" . "name" "follower" "pod" $pod) }}
{{- end }}
