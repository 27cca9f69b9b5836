# PostgreSQL with synchronous replication and automatic failover, for three or more nodes. See docs/postgresql.md.

x-image: &image patroni:1

# A member is ready only once it has rejoined, and a proxy once it has found the primary. That can take long: a member may
# wait for a quorum, or copy the database.
x-checks: &checks
  interval: 10s
  timeout: 10s
  start_period: 24h
  start_interval: 2s

# An update replaces one member at a time, and continues when that member is ready.
x-three: &three
  replicas: 3
  placement: {max_replicas_per_node: 1}
  restart_policy: {delay: 1s}
  update_config: {parallelism: 1, order: stop-first}
  rollback_config: {parallelism: 1, order: stop-first}

services:
  # Clients connect to port 5432 of this service, which forwards to the current primary.
  primary:
    image: *image
    command: haproxy -f /haproxy.cfg
    configs: [{source: haproxy, target: /haproxy.cfg}]
    networks: [clients, members]
    init: true
    healthcheck:
      <<: *checks
      x-http: 8000/ready
    deploy:
      replicas: 2
      placement: {max_replicas_per_node: 1}
      restart_policy: {delay: 1s}
      update_config: {order: start-first}
      rollback_config: {order: start-first}

  member:
    image: *image
    command:
      - sh
      - -c
      - |
        # A new etcd cluster reports version 3.0 at first, and Patroni would keep to that version's API.
        until curl -fsS -m 5 etcd:2379/version | grep -Eq '"etcdcluster":"3\.([4-9]|[1-9][0-9])'; do sleep 1; done
        # Patroni caches DNS answers, and a member's next task has another address.
        PATRONI_RESTAPI_CONNECT_ADDRESS=$$(getent hosts $$PATRONI_NAME | cut -d' ' -f1):8008 exec patroni /patroni.yaml
    hostname: "member{{.Task.Slot}}"
    environment:
      PATRONI_NAME: "member{{.Task.Slot}}"
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: "member{{.Task.Slot}}:5432"
      PATRONICTL_CONFIG_FILE: /patroni.yaml
    configs:
      - {source: patroni, target: /patroni.yaml}
      - {source: check_member, target: /check-member}
    secrets:
      - {source: pg_password, x-env: PATRONI_SUPERUSER_PASSWORD}
      - {source: pg_replication_password, x-env: PATRONI_REPLICATION_PASSWORD}
    volumes: ["data:/data"]
    networks: [members]
    init: true
    shm_size: 256m
    healthcheck:
      <<: *checks
      test: [CMD, sh, /check-member]
    stop_grace_period: 30s
    deploy: *three

  etcd:
    image: *image
    command: sh /start-etcd
    hostname: "etcd{{.Task.Slot}}"
    environment:
      ETCD_NAME: "etcd{{.Task.Slot}}"
      ETCD_DATA_DIR: /data/etcd
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_ADVERTISE_CLIENT_URLS: "http://etcd{{.Task.Slot}}:2379"
      ETCD_INITIAL_ADVERTISE_PEER_URLS: "http://etcd{{.Task.Slot}}:2380"
      ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
      ETCD_AUTO_COMPACTION_RETENTION: 1h
    configs: [{source: start_etcd, target: /start-etcd}]
    volumes: ["data:/data"]
    networks: [members]
    init: true
    healthcheck:
      <<: *checks
      # Passes once the member has joined. Unlike /health, it does not fail while the quorum is lost.
      x-http: 2379/version
    stop_grace_period: 5s
    deploy: *three

networks:
  clients: {attachable: true}
  # etcd and Patroni's API have no password, so clients must not join this network.
  members:

volumes:
  data:
    name: "{{.Service.Name}}{{.Task.Slot}}"

configs:
  haproxy: {file: haproxy.cfg}
  patroni: {file: patroni.yaml}
  check_member: {file: check-member}
  start_etcd: {file: start-etcd}

secrets:
  pg_password: {external: true}
  pg_replication_password: {external: true}
