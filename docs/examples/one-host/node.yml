# One node with an encrypted continuous backup, for a Swarm of one machine. `deploy_node` in settings.sh deploys it.
version: "3.8"
services:
  raft:
    image: ${IMAGE:?}
    # Never add --member or --alone. Without them, the node refuses an empty volume instead of serving an empty database.
    command:
      - --dir=/data/node
      - --listen=0.0.0.0:7441
      - --advertise=raft:7441
      - --tls=/run/secrets
      - --backup=${BACKUP:?}
      - --backup-key-file=/run/secrets/backup.key
      - --backup-keep=7d,4w,12m
      - --pack-days=7
    # Add no health check. Swarm publishes a task's name only once it is healthy, and kills a task that starts slowly.
    hostname: raft
    env_file: store.env
    secrets: [ca.crt, tls.crt, tls.key, backup.key]
    volumes: ["data:/data"]
    networks: [nw-raft]
    stop_grace_period: 60s
    deploy:
      replicas: 1
      endpoint_mode: dnsrr
      update_config: {order: stop-first}
volumes:
  data: {name: "${VOLUME:?}"}
networks:
  # Cookieplone's internal network cannot reach a bucket.
  nw-raft: {external: true}
# Swarm cannot change a secret, so renewed certificates get new names.
secrets:
  backup.key: {file: backup.key}
  ca.crt: {file: certs/raft/ca.crt, name: "raft-ca-${CERTS:?}"}
  tls.crt: {file: certs/raft/tls.crt, name: "raft-crt-${CERTS:?}"}
  tls.key: {file: certs/raft/tls.key, name: "raft-key-${CERTS:?}"}
  # The site's stack uses these two.
  plone.crt: {file: certs/plone/tls.crt, name: "plone-crt-${CERTS:?}"}
  plone.key: {file: certs/plone/tls.key, name: "plone-key-${CERTS:?}"}
