{{- $name := include "raftstorage.fullname" . -}}
{{- $founders := int (include "raftstorage.initialMembers" .) -}}
{{- /* Shell code that sets a voter's options. The initial members get --id and --member, and later pods join. Before an
       initial member with an empty volume bootstraps, it queries (--ask) every other node that might hold the data.
       This text is part of the pod template: any change to it, even to its comment, restarts all voters. */ -}}
{{- define "raftstorage.identity" -}}
{{- $name := include "raftstorage.fullname" . -}}
{{- $founders := int (include "raftstorage.initialMembers" .) -}}
if [ "$ordinal" -lt {{ $founders }} ]; then
  # Whoever else may have the data: an empty founder waits until each of them has answered.
  other={{ $founders }}
  while [ "$other" -lt "$REPLICAS" ]; do
    set -- --ask="{{ $name }}-$other.{{ include "raftstorage.domain" . }}" "$@"
    other=$((other + 1))
  done
  other=0
  while [ "$other" -lt "$READ_REPLICAS" ]; do
    set -- --ask="{{ $name }}-replica-$other.{{ include "raftstorage.replicaDomain" . }}" "$@"
    other=$((other + 1))
  done
  set -- --id="$((ordinal + 1))"
  {{- range $i := until $founders }} --member={{ add1 $i }}={{ include "raftstorage.member" (dict "root" $ "ordinal" $i) }}{{ end }} "$@"
else
  set -- --advertise="$POD_NAME.{{ include "raftstorage.domain" . }}"{{ include "raftstorage.join" . }} "$@"
fi
{{- end -}}
{{- include "raftstorage.statefulset" (dict "root" . "own" dict "set" (dict
    "name" $name
    "service" (printf "%s-peers" $name)
    "replicas" .Values.replicaCount
    "readWeight" (dig "readWeight" 100 .Values.node)
    "annotations" (dict
      "raftstorage/founders" (toString $founders)
      "raftstorage/replicas" (toString (int .Values.replicaCount)))
    "selector" (include "raftstorage.selector" . | fromYaml)
    "separateMachines" .Values.separateMachines
    "spreads" (include "raftstorage.spreadsVoters" .)
    "updateStrategy" .Values.updateStrategy
    "identity" (include "raftstorage.identity" .)
)) }}
