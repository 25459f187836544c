# Two Plone pods on the database `shop`. The chart generates their certificate, with the role writer/shop.
apiVersion: apps/v1
kind: Deployment
metadata: {name: plone}
spec:
  replicas: 2
  selector:
    matchLabels: {app: plone}
  template:
    metadata:
      labels: {app: plone}
      # Many Prometheus configurations select pods by these annotations. Prometheus Operator needs a PodMonitor.
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9442"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: plone}
      initContainers:
        - name: wait-for-site
          image: REGISTRY/plone-site:1
          command: [python, /app/etc/wait_for_site.py]
          env:
            - {name: RAFTSTORAGE_URI, value: "raftstorage://objects-raftstorage-write:7441/shop"}
            - {name: RAFTSTORAGE_TLS, value: /tls}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: tls, mountPath: /tls, readOnly: true}, {name: tmp, mountPath: /tmp}]
      containers:
        - name: plone
          image: REGISTRY/plone-site:1
          env:
            - name: RAFTSTORAGE_URI
              value: "raftstorage://objects-raftstorage-write:7441/shop?metrics_address=0.0.0.0:9442"
            - {name: RAFTSTORAGE_TLS, value: /tls}
            # Reads prefer the nodes in this zone. Before Kubernetes 1.35, a pod has no such label, and so no zone.
            - name: RAFTSTORAGE_ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
          ports: [{name: http, containerPort: 8080}, {name: metrics, containerPort: 9442}]
          # Keep serving until the Service has stopped sending requests to this pod.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          startupProbe:
            httpGet: {path: /ok, port: http}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 120
          # These probes do not use the database. During a failover, requests wait in every pod, so that removing
          # or restarting pods would only make them fail.
          readinessProbe:
            tcpSocket: {port: http}
          livenessProbe:
            tcpSocket: {port: http}
            failureThreshold: 6
          resources:
            requests: {cpu: 250m, memory: 768Mi}
            limits: {memory: 2Gi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tls, secret: {secretName: objects-raftstorage-app-shop-tls}}
        # Each pod has its own blob cache. Leave room beyond `blob-cache-size` for uploads and open files.
        - {name: data, emptyDir: {sizeLimit: 4Gi}}
        - {name: tmp, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata: {name: plone}
spec:
  selector: {app: plone}
  # A resumable upload keeps its parts in one pod. An Ingress usually bypasses this setting, and needs its own sticky
  # sessions. A proxy that connects to this Service counts as one client, and so uses only one pod.
  sessionAffinity: ClientIP
  ports: [{name: http, port: 8080, targetPort: http}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: plone}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: plone}
