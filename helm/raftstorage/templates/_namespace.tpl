{{/* A copy of the release in another namespace still has the original's addresses, so its nodes would dial the
     original's nodes, and its Jobs would pack and back up the original. Every pod therefore runs this check first. */}}

{{/* The variable that the check reads. `extraEnv` may already define POD_NAMESPACE. */}}
{{- define "raftstorage.namespaceVariable" -}}
- name: CHART_POD_NAMESPACE
  valueFrom:
    fieldRef:
      fieldPath: metadata.namespace
{{- end -}}

{{/* The check. It compares with an address, and not with the release's namespace, so that it passes if a tool has
     rewritten the addresses. If the shell condition `unless` holds, it only warns. */}}
{{- define "raftstorage.namespaceCheck" -}}
peers={{ include "raftstorage.domain" .root }}
case $peers in *-peers."$CHART_POD_NAMESPACE".svc.*) ;; *)
  echo "this pod is in the namespace $CHART_POD_NAMESPACE, but its release names the nodes at $peers, so it could act on another cluster. To copy a release, install the chart with restore.from (docs/operations/clones.md). If this is not a copy, render the chart with --namespace $CHART_POD_NAMESPACE" >&2
  {{ with .unless }}{{ . }} || {{ end }}exit 5
esac
{{- end -}}
