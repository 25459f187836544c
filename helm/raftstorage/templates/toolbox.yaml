{{- $name := include "raftstorage.fullname" . }}
{{- $pod := include "raftstorage.task" (dict "root" . "name" "toolbox" "command" (list "sh") "args" list "memory" "1Gi") | fromYaml }}
{{- $container := first $pod.containers }}
{{- $store := ternary .Values.blobStore dict (not (empty (.Values.blobStore | default dict).url)) }}
{{- $backup := ternary .Values.backup dict (not (empty (include "raftstorage.backupEnabled" .))) }}
{{- if $store }}
{{- $_ := set $pod "serviceAccountName" (printf "%s-offloader" $name) }}
{{- include "raftstorage.storeAccess" (dict "pod" $pod "values" $store) }}
{{- end }}
{{- if and $backup (or (not $store) (dig "serviceAccount" "annotations" dict $backup)) }}
{{- $_ := set $pod "serviceAccountName" (printf "%s-backup" $name) }}
{{- end }}
{{- if and $store $backup }}
{{- /* With two stores, the backup's variables get a prefix, and its files another directory. */}}
{{- $env := dict }}
{{- range $variable, $value := $backup.env }}
{{- $value = regexReplaceAll "^/store/" $value "/backup-store/" }}
{{- $_ := set $env (printf "RAFTSTORAGE_BACKUP_%s" $variable) $value }}
{{- /* The trusted certificates apply to the whole process. */}}
{{- if and (eq $variable "SSL_CERT_FILE") (not (hasKey ($store.env | default dict) $variable)) }}{{ $_ := set $env $variable $value }}{{ end }}
{{- end }}
{{- with $backup.secretName }}
{{- $_ := set $container "envFrom" (append ($container.envFrom | default list) (dict "prefix" "RAFTSTORAGE_BACKUP_" "secretRef" (dict "name" .))) }}
{{- end }}
{{- with $backup.filesSecretName }}
{{- $_ := set $pod "volumes" (append $pod.volumes (dict "name" "backup-store" "secret" (dict "secretName" .))) }}
{{- $_ := set $container "volumeMounts" (append $container.volumeMounts (dict "name" "backup-store" "mountPath" "/backup-store" "readOnly" true)) }}
{{- end }}
{{- $backup = merge (dict "env" $env) (pick $backup "encryptionSecretName" "volume") }}
{{- end }}
{{- include "raftstorage.storeAccess" (dict "pod" $pod "values" $backup) }}
{{- $_ := unset $container "args" }}
{{- $_ := merge $container (dict "stdin" true "stdinOnce" true "tty" true) }}
{{- $metadata := include "raftstorage.taskMetadata" (dict "root" . "name" "toolbox") | fromYaml }}
# The pod for `kubectl run --overrides`: a shell with the operator's certificate, the stores' credentials and the
# backup key. It exists only while someone uses it, and this ConfigMap holds only the names of the secrets.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-toolbox
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
data:
  pod: {{ dict "apiVersion" "v1" "metadata" $metadata "spec" $pod | toJson | quote }}
