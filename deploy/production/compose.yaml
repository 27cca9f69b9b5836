# A web application with its databases, for three or more nodes. See docs/production.md and docs/ci.md.

x-app: &app
  image: shop:1
  environment:
    RELEASE: ${RELEASE:-1}
  secrets: [db_password]

# Checks often until the first success, so that a new task gets traffic soon.
x-checks: &checks
  interval: 15s
  timeout: 10s
  start_period: 5m
  start_interval: 1s

services:
  web:
    <<: *app
    configs:
      - {source: settings, target: /settings.json}
    x-routes:
      - {host: "${DOMAIN:-shop.example}", port: 8000, tls_secret: tls}
    depends_on:
      migrate: {condition: service_completed_successfully}
    healthcheck:
      <<: *checks
      x-http: 8000/health
    stop_grace_period: 30s
    deploy:
      replicas: 2
      placement: {max_replicas_per_node: 1}
      restart_policy: {delay: 1s}
      update_config: {order: start-first, failure_action: rollback, monitor: 2s}
      rollback_config: {order: start-first, monitor: 2s}

  migrate:
    <<: *app
    command: migrate
    depends_on:
      db: {condition: service_healthy}
    deploy:
      mode: replicated-job
      restart_policy: {condition: on-failure, delay: 2s, max_attempts: 3}

  db:
    image: postgres
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    # For version 18 or later. Before you use an older version or an existing volume, read "PostgreSQL's volume" in docs/production.md.
    volumes: ["db:/var/lib/postgresql"]
    healthcheck:
      <<: *checks
      test: [CMD, pg_isready, -h, 127.0.0.1]
    deploy:
      restart_policy: {delay: 1s}
      update_config: {monitor: 2s}

  cache:
    image: redis
    command: redis-server --protected-mode no --appendonly yes --appendfsync always
    volumes: ["cache:/data"]
    healthcheck:
      <<: *checks
      test: redis-cli ping | grep PONG
    stop_grace_period: 5s
    deploy:
      restart_policy: {delay: 1s}
      update_config: {monitor: 2s}

  etcd:
    image: etcd:1
    hostname: "etcd{{.Task.Slot}}"
    environment:
      ETCD_NAME: "etcd{{.Task.Slot}}"
      ETCD_DATA_DIR: /var/lib/etcd/data
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_ADVERTISE_CLIENT_URLS: "http://etcd{{.Task.Slot}}:2379"
      ETCD_INITIAL_ADVERTISE_PEER_URLS: "http://etcd{{.Task.Slot}}:2380"
      ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
    volumes: ["etcd:/var/lib/etcd"]
    healthcheck:
      <<: *checks
      # Passes once the member has joined. Unlike /health, it does not fail while the quorum is lost.
      test: [CMD, wget, -qO-, "http://127.0.0.1:2379/version"]
    stop_grace_period: 5s
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      restart_policy: {delay: 1s}
      update_config: {monitor: 2s}

volumes:
  db:
  cache:
  etcd:
    name: "{{.Service.Name}}{{.Task.Slot}}"

configs:
  settings:
    content: '{"banner": "${BANNER:-Welcome}"}'

secrets:
  db_password: {external: true}
  tls: {external: true}
