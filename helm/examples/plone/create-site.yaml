# Creates the site /Plone in the database `shop`. It adds nothing if the database has a Plone site.
apiVersion: batch/v1
kind: Job
metadata: {name: create-site}
spec:
  backoffLimit: 1
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: create-site
          image: REGISTRY/plone-site:1
          command: [zconsole, run, /app/etc/zope.conf, /app/etc/create_site.py]
          env:
            - {name: RAFTSTORAGE_URI, value: "raftstorage://objects-raftstorage-write:7441/shop"}
            - {name: RAFTSTORAGE_TLS, value: /tls}
            - {name: ADMIN_PASSWORD, valueFrom: {secretKeyRef: {name: plone-admin, key: password}}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: tls, mountPath: /tls}, {name: data, mountPath: /data}]
      volumes: [{name: tls, secret: {secretName: objects-raftstorage-app-shop-tls}}, {name: data, emptyDir: {}}]
