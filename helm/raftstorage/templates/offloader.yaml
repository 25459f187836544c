{{- $store := .Values.blobStore | default dict }}
{{- if $store.url }}
{{- $others := dict "backup.to" (dig "to" "" (.Values.backup | default dict)) "follow.site" (dig "site" "" (.Values.follow | default dict)) }}
{{- range $value, $location := $others }}
{{- $ours := printf "%s/" (trimSuffix "/" $store.url) }}
{{- $theirs := printf "%s/" ($location | trimPrefix "backup:" | trimSuffix "/") }}
{{- if or (hasPrefix $ours $theirs) (hasPrefix $theirs $ours) }}
{{- fail (printf "blobStore.url (%s) overlaps %s (%s). The blob store holds primary data and needs its own location: use another bucket" $store.url $value $location) }}
{{- end }}
{{- end }}
{{- $args := list $store.url (printf "--cluster=%s" (include "raftstorage.addresses" .)) "--follow" }}
{{- range $option, $value := dict "after" $store.after "min-size" (include "raftstorage.size" (dig "minSize" "" $store)) "grace" $store.grace }}
{{- with $value }}{{ $args = append $args (printf "--%s=%s" $option .) }}{{ end }}
{{- end }}
{{- $task := dict "root" . "name" "offloader" "command" (list "raftstorage" "blobs" "offload") "args" $args "memory" "1Gi" }}
{{- $pod := include "raftstorage.task" $task | fromYaml }}
{{- $_ := set $pod "restartPolicy" "Always" }}
{{- $_ := set $pod "serviceAccountName" (printf "%s-offloader" (include "raftstorage.fullname" .)) }}
{{- with $store.resources }}{{ $_ := set (first $pod.containers) "resources" . }}{{ end }}
{{- include "raftstorage.storeAccess" (dict "pod" $pod "values" $store) }}
{{ include "raftstorage.storeAccount" (dict "root" . "name" "offloader" "values" $store) }}
---
{{- if dig "readerServiceAccount" "annotations" dict $store }}
{{ include "raftstorage.storeAccount" (dict "root" . "name" "node" "values" (dict "serviceAccount" $store.readerServiceAccount)) }}
---
{{- end }}
# Moves old blobs to the blob store. A new offloader fences the previous offloader, which can then mark no blob.
{{ include "raftstorage.deployment" (dict "root" . "name" "offloader" "pod" $pod) }}
{{- end }}
