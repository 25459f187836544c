# A mock of Cookieplone's stack, with its names, networks and volume. It has one backend, and no proxy or frontend.
# `dnsrr` lets it run on a kernel without IPVS.
version: "3.8"
services:
  backend:
    image: localhost/backend:raft
    environment:
      RELSTORAGE_DSN: dbname=plone user=plone host=db password=dummy-password
    depends_on: [db]
    networks: [nw-public, nw-internal]
    deploy:
      replicas: 1
      endpoint_mode: dnsrr
      update_config: {order: start-first}
  db:
    # The PostgreSQL of the machine's /usr stands in for the published image.
    image: localhost/debian
    user: nobody
    environment: {PGDATA: /var/lib/postgresql/data, PATH: "/usr/lib/postgresql/15/bin:/usr/bin"}
    command:
      - bash
      - -ec
      - |
        if [ ! -f $$PGDATA/PG_VERSION ]; then
          initdb --no-sync -E UTF8 -U plone -A scram-sha-256 --pwfile <(echo dummy-password)
          echo 'host all all all scram-sha-256' >>$$PGDATA/pg_hba.conf
          echo 'CREATE DATABASE plone' | postgres --single postgres
        fi
        exec postgres -h 0.0.0.0 -k /tmp
    volumes: ["/usr:/usr:ro", "vol-site-data:/var/lib/postgresql/data"]
    networks: [nw-internal]
    deploy: {replicas: 1, endpoint_mode: dnsrr}
volumes:
  vol-site-data:
    driver_opts: {type: none, o: bind, device: /srv/project/data}
networks:
  nw-public: {external: true}
  nw-internal: {driver: overlay, internal: true}
