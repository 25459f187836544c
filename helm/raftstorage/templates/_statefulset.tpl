{{/* A StatefulSet of nodes, used for both voters and read replicas. Parameters:
     root: the chart's root scope
     set:  name, service, replicas, annotations, readWeight, and
           selector: the labels that select its pods
           identity: shell code that derives the node's options from $ordinal
           separateMachines: never schedule two of its pods on one machine
           spreads: share a machine only if no machine with fewer of its pods exists
           updateStrategy: the type of its update strategy, by default RollingUpdate
           disposable: delete a pod's volume when the set is scaled down
     own:  values that override the chart-wide values */}}
{{- define "raftstorage.statefulset" -}}
{{- $set := .set -}}
{{- $own := .own -}}
{{- $root := .root -}}
{{- $size := dig "persistence" "size" "" $own | default .root.Values.persistence.size -}}
{{- with lookup "apps/v1" "StatefulSet" .root.Release.Namespace $set.name }}
{{- $existing := (index .spec.volumeClaimTemplates 0).spec.resources.requests.storage }}
{{- if ne (include "raftstorage.quantity" $existing) (include "raftstorage.quantity" $size) }}
{{- fail (printf "cannot change persistence.size from %s to %s with an upgrade alone. To expand the volumes, first set spec.resources.requests.storage of each claim (kubectl patch pvc data-%s-0 ...), then run `kubectl delete statefulset -n %s %s --cascade=orphan`, which leaves the pods running, and upgrade with --set foundingReplicaCount=%s" $existing $size $set.name $root.Release.Namespace $set.name (include "raftstorage.initialMembers" $root)) }}
{{- end }}
{{- end -}}
{{- with .root -}}
{{- $tls := include "raftstorage.tls" . | fromYaml -}}
{{- $store := ternary .Values.blobStore dict (not (empty (.Values.blobStore | default dict).url)) -}}
{{- $probePort := int (include "raftstorage.probePort" .) -}}
{{- $ports := list (int .Values.ports.grpc) (int .Values.ports.metrics) -}}
{{- if $tls }}{{ $ports = append $ports $probePort }}{{ end -}}
{{- if ne (len $ports) (len (uniq $ports)) -}}
{{- fail (printf "ports.grpc, ports.metrics and ports.health must differ, but two are the same: %v" $ports) -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $set.name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
  annotations:
    {{- toYaml $set.annotations | nindent 4 }}
spec:
  serviceName: {{ $set.service }}
  replicas: {{ int $set.replicas }}
  # Start all pods together. A single node has no quorum and never becomes ready, so ordered startup would deadlock.
  podManagementPolicy: Parallel
  {{- with .Values.minReadySeconds }}
  minReadySeconds: {{ int . }}
  {{- end }}
  updateStrategy:
    type: {{ $set.updateStrategy | default "RollingUpdate" }}
  selector:
    matchLabels:
      {{- toYaml $set.selector | nindent 6 }}
  {{- if $set.disposable }}
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Retain}
  {{- end }}
  template:
    metadata:
      labels:
        {{- toYaml $set.selector | nindent 8 }}
        {{- include "raftstorage.clusterLabel" . | nindent 8 }}
        {{- with pick ($own.nodeSelector | default .Values.nodeSelector | default dict) "topology.kubernetes.io/zone" }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- with omit (include "raftstorage.userLabels" (list .Values.podLabels .Values.commonLabels) | fromYaml) "topology.kubernetes.io/zone" }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        {{- /* Without this annotation, an emptyDir volume stops the cluster autoscaler from removing the machine. */}}
        {{- $scratch := list "tmp" }}
        {{- range .Values.extraVolumes }}{{ if hasKey . "emptyDir" }}{{ $scratch = append $scratch .name }}{{ end }}{{ end }}
        {{- $local := dict "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" (join "," $scratch) }}
        {{- merge dict (.Values.podAnnotations | default dict) $local | toYaml | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      {{- if dig "readerServiceAccount" "annotations" dict $store }}
      serviceAccountName: {{ include "raftstorage.fullname" . }}-node
      {{- else if $store }}
      serviceAccountName: {{ include "raftstorage.fullname" . }}-offloader
      {{- end }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- include "raftstorage.podSecurityContext" . | nindent 8 }}
      containers:
        - name: node
          image: {{ include "raftstorage.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # The shell derives the node's identity from the pod ordinal, then execs the node so that it receives SIGTERM.
          # The script does not contain the replica counts, so scaling does not restart the existing pods.
          command:
            - sh
            - -c
            - |
              ordinal=${POD_NAME##*-}
              {{- /* A single node dials nobody, and serves through its Service even if its address is wrong. If it is a
                     copy, it finds the original at that address, and exits. */}}
              {{- $isSingle := ternary `[ "$ordinal $REPLICAS $READ_REPLICAS" = "0 1 0" ]` "" (eq (include "raftstorage.initialMembers" .) "1") }}
              {{- include "raftstorage.namespaceCheck" (dict "root" . "unless" $isSingle) | nindent 14 }}
              {{- $set.identity | nindent 14 }}
              [ -z "$ZONE" ] || set -- --zone="$ZONE" "$@"
              exec python -m raftstorage.node "$@"
            - raftstorage
          args:
            - --dir=/data/node
            - --listen=0.0.0.0:{{ int .Values.ports.grpc }}
            - --metrics=0.0.0.0:{{ int .Values.ports.metrics }}
            - --cluster-id={{ include "raftstorage.clusterId" . }}
            - --rejoin
            - --tick-ms={{ int64 .Values.node.tickMs }}
            - --election-ticks={{ int64 .Values.node.electionTicks }}
            - --lease-ms={{ int64 .Values.node.leaseMs }}
            - --max-record-bytes={{ include "raftstorage.size" .Values.node.maxRecordBytes }}
            - --max-transaction-bytes={{ include "raftstorage.size" .Values.node.maxTransactionBytes }}
            - --cache-mib={{ int64 .Values.node.cacheMib }}
            - --log-format={{ .Values.node.logFormat }}
            - --log-level={{ .Values.node.logLevel }}
            {{- with .Values.leaderZone }}
            - {{ printf "--leader-zone=%s" . | quote }}
            {{- end }}
            {{- if ne (int $set.readWeight) 100 }}
            - --read-weight={{ int $set.readWeight }}
            {{- end }}
            {{- if ne (int64 (dig "packWaitSeconds" 604800 .Values.node)) 604800 }}
            - --pack-wait-seconds={{ int64 .Values.node.packWaitSeconds }}
            {{- end }}
            {{- if $tls }}
            - --tls=/tls
            - --health=0.0.0.0:{{ $probePort }}
            {{- if $tls.tokens }}
            - --tokens=/tokens/tokens
            {{- end }}
            {{- if $tls.metrics }}
            - --metrics-tls
            {{- end }}
            {{- end }}
            {{- if .Values.insecure }}
            - --insecure
            {{- end }}
            {{- with $store.url }}
            - {{ printf "--blob-store=%s" . | quote }}
            {{- end }}
            {{- if include "raftstorage.restoreEnabled" . }}
            - --await-restore
            {{- end }}
            {{- if not (dig "expected" true (.Values.backup | default dict)) }}
            - --without-backup
            {{- end }}
            {{- with .Values.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $store.readerSecretName | default $store.secretName }}
          envFrom:
            - secretRef:
                name: {{ . | quote }}
          {{- end }}
          env:
            {{- range $name, $value := $store.env }}
            - name: {{ $name | quote }}
              value: {{ $value | quote }}
            {{- end }}
            {{- if $tls }}
            # For commands run in the pod, such as: kubectl exec ... raftstorage status
            - name: RAFTSTORAGE_TLS
              value: /tls
            {{- end }}
            {{- include "raftstorage.namespaceVariable" . | nindent 12 }}
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # Lets nodes and clients reach a new pod while DNS caches still hold the old pod's address.
            - name: RAFTSTORAGE_NODE_ADVERTISE_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # `status` reports voters that share a machine.
            - name: RAFTSTORAGE_NODE_MACHINE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            # `status` reports the jobs that do not work, with advice for this release.
            - name: RAFTSTORAGE_NODE_HELM_RELEASE
              value: {{ printf "%s/%s" .Release.Namespace .Release.Name | quote }}
            {{- with include "raftstorage.separateJobs" . }}
            - name: RAFTSTORAGE_NODE_SEPARATE_JOB
              value: {{ . | quote }}
            {{- end }}
            {{- if include "raftstorage.restoreEnabled" . }}
            - name: RAFTSTORAGE_NODE_RESTORE_SOURCE
              value: {{ include "raftstorage.restoreSource" . | quote }}
            {{- end }}
            # Kubernetes 1.35 and later copies the machine's zone label to the pod. The chart also sets it from nodeSelector.
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: REPLICAS
              valueFrom:
                configMapKeyRef:
                  name: {{ include "raftstorage.fullname" . | quote }}
                  key: replicas
            - name: READ_REPLICAS
              valueFrom:
                configMapKeyRef:
                  name: {{ include "raftstorage.fullname" . | quote }}
                  key: readReplicas
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: grpc
              containerPort: {{ int .Values.ports.grpc }}
            - name: metrics
              containerPort: {{ int .Values.ports.metrics }}
            {{- if $tls }}
            - name: health
              containerPort: {{ $probePort }}
            {{- end }}
          # Recovering a long log takes time. The liveness probe starts only after this probe succeeds.
          startupProbe:
            grpc:
              port: {{ $probePort }}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: {{ div (add1 (int .Values.startupSeconds)) 2 }}
          # Liveness checks only the process, not the quorum, because restarting nodes does not restore a quorum.
          livenessProbe:
            grpc:
              port: {{ $probePort }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A node is ready once it has caught up. Only then may a rolling update or a drain stop the next pod.
          readinessProbe:
            grpc:
              port: {{ $probePort }}
              service: raftstorage.v1.Storage
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          securityContext:
            {{- include "raftstorage.securityContext" . | nindent 12 }}
          resources:
            {{- $own.resources | default .Values.resources | toYaml | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /data
            - name: tmp
              mountPath: /tmp
            {{- if $tls }}
            - name: tls
              mountPath: /tls
              readOnly: true
            {{- end }}
            {{- if $tls.tokens }}
            - name: tokens
              mountPath: /tokens
              readOnly: true
            {{- end }}
            {{- if $store.filesSecretName }}
            - name: store
              mountPath: /store
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- with $store.filesSecretName }}
        - name: store
          secret:
            secretName: {{ . | quote }}
        {{- end }}
        {{- if $tls }}
        - name: tls
          {{- include "raftstorage.tlsVolume" (dict "secret" $tls.peer "authorities" $tls.authorities) | nindent 10 }}
        {{- end }}
        {{- if $tls.tokens }}
        - name: tokens
          secret:
            secretName: {{ $tls.tokens | quote }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      affinity:
        {{- include "raftstorage.affinity" (dict "given" ($own.affinity | default .Values.affinity) "set" $set) | nindent 8 }}
      topologySpreadConstraints:
        {{- with $own.topologySpreadConstraints | default .Values.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- toYaml $set.selector | nindent 14 }}
        {{- if $set.spreads }}
        - {{ include "raftstorage.machineSpread" (dict "matchLabels" $set.selector) | nindent 10 | trim }}
        {{- end }}
        {{- end }}
      {{- with $own.nodeSelector | default .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $own.tolerations | default .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  volumeClaimTemplates:
    # Kubernetes adds apiVersion and kind if they are missing, which Argo CD can report as a difference.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels:
          {{- toYaml $set.selector | nindent 10 }}
        {{- with .Values.persistence.annotations }}
        annotations:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      spec:
        accessModes:
          {{- toYaml .Values.persistence.accessModes | nindent 10 }}
        {{- with dig "persistence" "storageClassName" "" $own | default .Values.persistence.storageClassName }}
        storageClassName: {{ ternary "" . (eq . "-") | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ $size | quote }}
{{- end }}
{{- end }}

{{/* The affinity of the pods of `set`. It is the user's affinity `given`, or else a preference for separate machines.
     With `set.separateMachines`, it also requires separate machines. */}}
{{- define "raftstorage.affinity" -}}
{{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" .set.selector) -}}
{{- $preference := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $apart)) -}}
{{- /* Change a copy, because the voters and the read replicas may be given the same value. */ -}}
{{- $affinity := .given | default (dict "podAntiAffinity" $preference) | deepCopy -}}
{{- if .set.separateMachines -}}
{{- $rules := $affinity.podAntiAffinity | default dict -}}
{{- $required := append ($rules.requiredDuringSchedulingIgnoredDuringExecution | default list) $apart -}}
{{- $_ := set $affinity "podAntiAffinity" (set $rules "requiredDuringSchedulingIgnoredDuringExecution" $required) -}}
{{- end -}}
{{- toYaml $affinity -}}
{{- end }}

{{/* Renders "true" if the voters get the binding spread over machines. Before Kubernetes 1.26, that rule would also count
     machines on which no voter may run, such as the control plane. */}}
{{- define "raftstorage.spreadsVoters" -}}
{{- $hasOwnRules := or .Values.separateMachines .Values.affinity .Values.topologySpreadConstraints -}}
{{- $isWanted := or (not (hasKey .Values "spreadVoters")) .Values.spreadVoters -}}
{{- if and $isWanted (not $hasOwnRules) (semverCompare ">=1.26-0" .Capabilities.KubeVersion.Version) }}true{{ end -}}
{{- end }}

{{/* A spread constraint for the given label selector. A machine that is merely full still counts. */}}
{{- define "raftstorage.machineSpread" -}}
maxSkew: 1
topologyKey: kubernetes.io/hostname
whenUnsatisfiable: DoNotSchedule
nodeTaintsPolicy: Honor
labelSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
