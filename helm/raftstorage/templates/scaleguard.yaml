{{- if dig "enabled" false (.Values.scaleGuard | default dict) }}
{{- if semverCompare "<1.30-0" .Capabilities.KubeVersion.Version }}
{{- fail (printf "scaleGuard.enabled needs Kubernetes 1.30 or later; this is %s" .Capabilities.KubeVersion.Version) }}
{{- end }}
{{- $name := include "raftstorage.fullname" . }}
{{- $guard := printf "%s-%s-scale" .Release.Namespace $name }}
# Rejects `kubectl scale` to fewer voters: stopped pods remain members, so the cluster could lose its quorum. Helm is not
# affected, because it updates the StatefulSet and not its scale subresource. Scaling to 0, and from 0 to any number, is
# allowed so that the whole cluster can be stopped temporarily.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $guard }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets/scale]
        resourceNames: [{{ $name | quote }}]
  validations:
    # Kubernetes omits `replicas` from the object when it is 0.
    - expression: >-
        !has(object.spec.replicas) || object.spec.replicas == 0 ||
        !has(oldObject.spec.replicas) || object.spec.replicas >= oldObject.spec.replicas
      message: >-
        stopped nodes remain cluster members, so scaling down could lose the quorum. Remove them with
        helm upgrade {{ .Release.Name }} ... --reset-then-reuse-values --set replicaCount=N
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $guard }}
  labels:
    {{- include "raftstorage.labels" . | nindent 4 }}
spec:
  policyName: {{ $guard }}
  validationActions: [Deny]
  matchResources:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ .Release.Namespace | quote }}
{{- end }}
