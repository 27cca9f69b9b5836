//! Test fixtures: realistic Compose files and the files that they refer to.

/// The files next to the Compose file, in `/srv/app`.
pub const SUPPORT_FILES: [(&str, &str); 12] = [
    (".env", "TAG=1.2\nDOMAIN=example.com\n"),
    ("db_password.txt", "secret\n"),
    ("root_password.txt", "secret\n"),
    ("prometheus.yml", "scrape_configs: []\n"),
    ("alertmanager.yml", "route: {}\n"),
    ("certs/domain.crt", "-----BEGIN CERTIFICATE-----\n"),
    ("certs/domain.key", "-----BEGIN PRIVATE KEY-----\n"),
    ("rabbitmq.conf", "log.console = true\n"),
    ("logstash.conf", "input { beats { port => 5044 } }\n"),
    ("nginx.conf", "events {}\n"),
    ("queue.env", "QUEUE=default\nGREETING='a b'\n"),
    (
        "common.yaml",
        "services:\n  base:\n    image: busybox\n    environment: {FROM: common}\n",
    ),
];

/// Valid Compose files, as name and contents.
pub const VALID: [(&str, &str); 12] = [
    ("blog", BLOG),
    ("wordpress", WORDPRESS),
    ("monitoring", MONITORING),
    ("broker", BROKER),
    ("registry", REGISTRY),
    ("proxy", PROXY),
    ("queue", QUEUE),
    ("forge", FORGE),
    ("cloud", CLOUD),
    ("logs", LOGS),
    ("votes", VOTES),
    ("backup", BACKUP),
];

const BLOG: &str = r#"
services:
  ghost:
    image: ghost:5-alpine
    restart: always
    ports:
      - 8080:2368
    environment:
      database__client: mysql
      database__connection__host: db
      database__connection__user: root
      database__connection__password: example
      database__connection__database: ghost
      url: http://localhost:8080
    volumes:
      - ghost:/var/lib/ghost/content
    depends_on:
      - db
  db:
    image: mysql:8.0
    restart: always
    environment:
      MYSQL_ROOT_PASSWORD: example
    volumes:
      - db:/var/lib/mysql
volumes:
  ghost:
  db:
"#;

const WORDPRESS: &str = r#"
version: "3.9"
services:
  db:
    image: mariadb:10.6.4-focal
    command: '--default-authentication-plugin=mysql_native_password'
    volumes:
      - db_data:/var/lib/mysql
    restart: always
    environment:
      - MYSQL_ROOT_PASSWORD_FILE=/run/secrets/root_password
      - MYSQL_DATABASE=wordpress
      - MYSQL_USER=wordpress
      - MYSQL_PASSWORD_FILE=/run/secrets/db_password
    secrets: [root_password, db_password]
    expose:
      - 3306
      - 33060
  wordpress:
    image: wordpress:latest
    volumes:
      - wp_data:/var/www/html
    ports:
      - "80:80"
    restart: always
    environment:
      - WORDPRESS_DB_HOST=db
      - WORDPRESS_DB_USER=wordpress
      - WORDPRESS_DB_PASSWORD_FILE=/run/secrets/db_password
    secrets:
      - db_password
volumes:
  db_data: {}
  wp_data: {}
secrets:
  root_password:
    file: ./root_password.txt
  db_password:
    file: ./db_password.txt
"#;

const MONITORING: &str = r#"
x-logging: &logging
  driver: json-file
  options: {max-size: 10m, max-file: "3"}
x-common: &common
  restart: unless-stopped
  logging: *logging
  networks: [monitoring]
services:
  prometheus:
    <<: *common
    image: prom/prometheus:v2.53.0
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.retention.time=${RETENTION:-15d}
    configs:
      - source: prometheus
        target: /etc/prometheus/prometheus.yml
        mode: 0444
    volumes:
      - prometheus_data:/prometheus
    ports:
      - "127.0.0.1:9090:9090"
    deploy:
      placement:
        constraints: [node.role == manager]
  alertmanager:
    <<: [*common]
    image: prom/alertmanager
    configs:
      - {source: alertmanager, target: /etc/alertmanager/alertmanager.yml}
  node-exporter:
    <<: *common
    image: quay.io/prometheus/node-exporter:latest
    pid: host
    command: ['--path.rootfs=/host']
    volumes:
      - '/:/host:ro,rslave'
    deploy:
      mode: global
  grafana:
    <<: *common
    image: grafana/grafana
    user: "472"
    ports: ["3000:3000"]
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/db_password
      GF_USERS_ALLOW_SIGN_UP: false
    secrets: [db_password]
    volumes: [grafana_data:/var/lib/grafana]
    healthcheck:
      test: ["CMD-SHELL", "wget -q --spider http://localhost:3000/api/health || exit 1"]
      interval: 30s
      timeout: 10s
      retries: 3
      start_period: 1m30s
networks:
  monitoring:
    driver: overlay
    attachable: true
volumes: {prometheus_data: , grafana_data: }
configs:
  prometheus: {file: ./prometheus.yml}
  alertmanager: {file: ./alertmanager.yml}
secrets:
  db_password: {file: db_password.txt}
"#;

const BROKER: &str = r#"
services:
  rabbitmq:
    image: rabbitmq:3-management
    hostname: "{{.Service.Name}}-{{.Task.Slot}}"
    ports:
      - target: 5672
        published: "5672"
        protocol: tcp
        mode: host
      - target: 15672
        published: 15672
    environment:
      RABBITMQ_ERLANG_COOKIE: ${COOKIE:-change-me}
    configs:
      - rabbit
    ulimits:
      nofile:
        soft: 65536
        hard: 65536
    volumes:
      - type: volume
        source: rabbit
        target: /var/lib/rabbitmq
        volume: {nocopy: true}
    deploy:
      replicas: 3
      endpoint_mode: vip
      update_config: {parallelism: 1, delay: 30s, order: stop-first, failure_action: rollback}
volumes:
  rabbit:
configs:
  rabbit:
    file: ./rabbitmq.conf
"#;

const REGISTRY: &str = r#"
services:
  registry:
    image: registry:2
    restart: always
    ports:
      - 443:443
    environment:
      REGISTRY_HTTP_ADDR: 0.0.0.0:443
      REGISTRY_HTTP_TLS_CERTIFICATE: /run/secrets/domain.crt
      REGISTRY_HTTP_TLS_KEY: /run/secrets/domain.key
    secrets:
      - domain.crt
      - source: domain.key
        uid: "0"
        gid: "0"
        mode: 0400
    volumes:
      - type: bind
        source: /mnt/registry
        target: /var/lib/registry
secrets:
  domain.crt:
    file: ./certs/domain.crt
  domain.key:
    file: ./certs/domain.key
"#;

const PROXY: &str = r#"
services:
  traefik:
    image: traefik:v3.1
    command:
      - "--providers.swarm=true"
      - "--entrypoints.web.address=:80"
      - "--certificatesresolvers.le.acme.email=admin@${DOMAIN}"
    ports:
      - "80:80"
      - "443:443/tcp"
      - "443:443/udp"
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
      - letsencrypt:/letsencrypt
    networks: [public]
    security_opt: ["no-new-privileges:true"]
  whoami:
    image: "traefik/whoami:${TAG}"
    networks:
      public:
        aliases: [me]
    deploy:
      labels:
        traefik.enable: "true"
        traefik.http.routers.whoami.rule: Host(`whoami.${DOMAIN}`)
        traefik.http.services.whoami.loadbalancer.server.port: 80
      resources:
        limits: {cpus: "0.50", memory: 50M, pids: 100}
        reservations: {cpus: 0.25, memory: 20M}
networks:
  public:
    external: true
volumes:
  letsencrypt:
"#;

const QUEUE: &str = r#"
services:
  redis:
    image: redis:7
    command: redis-server --appendonly yes --save "900 1"
    healthcheck:
      test: redis-cli ping
      interval: 5s
      start_interval: 1s
    sysctls:
      - net.core.somaxconn=1024
    volumes: [/data]
  migrate:
    image: shop/app:${TAG:?name a version}
    command: ["./manage", "migrate"]
    restart: on-failure:3
    depends_on: {redis: {condition: service_healthy}}
  worker:
    image: shop/app:${TAG}
    command: ./manage work
    env_file:
      - queue.env
      - path: ./local.env
        required: false
    scale: 4
    stop_grace_period: 2m
    stop_signal: SIGQUIT
    init: true
    depends_on:
      redis:
        condition: service_healthy
      migrate:
        condition: service_completed_successfully
  debug:
    image: redis:7
    profiles: [debug]
    command: redis-cli -h redis monitor
    tty: true
    stdin_open: true
"#;

const FORGE: &str = r#"
networks:
  gitea:
    external: false
services:
  server:
    image: docker.io/gitea/gitea:1.22.3
    container_name:
    environment:
      - USER_UID=1000
      - USER_GID=1000
      - GITEA__database__DB_TYPE=postgres
      - GITEA__database__HOST=db:5432
    restart: always
    networks:
      - gitea
    volumes:
      - ./gitea:/data
      - /etc/timezone:/etc/timezone:ro
      - /etc/localtime:/etc/localtime:ro
    ports:
      - "3000:3000"
      - "222:22"
    depends_on:
      - db
  db:
    image: docker.io/library/postgres:14
    restart: always
    environment:
      - POSTGRES_USER=gitea
      - POSTGRES_PASSWORD=gitea
    shm_size: 128mb
    networks:
      - gitea
    volumes:
      - ./postgres:/var/lib/postgresql/data
"#;

const CLOUD: &str = r#"
x-app: &app
  image: nextcloud:29
  volumes:
    - nextcloud:/var/www/html
    - nfs:/data
  tmpfs: /tmp:size=256m,mode=1777
services:
  db:
    image: mariadb:10.11
    command: --transaction-isolation=READ-COMMITTED --log-bin=binlog --binlog-format=ROW
    volumes: ["db:/var/lib/mysql"]
    environment: [MYSQL_ROOT_PASSWORD=x, MYSQL_DATABASE=nextcloud]
    cap_drop: [ALL]
    cap_add: [CHOWN, SETGID, SETUID]
  cache: {image: redis, read_only: true, mem_limit: 256m, cpus: 0.5}
  app:
    <<: *app
    ports: [8080:80]
    links: [db]
    environment:
      REDIS_HOST: cache
      TRUSTED_PROXIES:
    extra_hosts: ["host.docker.internal:host-gateway"]
    dns: 1.1.1.1
  cron:
    <<: *app
    entrypoint: /cron.sh
volumes:
  db:
  nextcloud:
  nfs:
    driver_opts:
      type: nfs
      o: addr=10.0.0.9,rw,nfsvers=4
      device: ":/exports/cloud"
"#;

const LOGS: &str = r#"
services:
  elasticsearch:
    image: elasticsearch:8.15.0
    environment:
      - discovery.type=single-node
      - "ES_JAVA_OPTS=-Xms512m -Xmx512m"
      - xpack.security.enabled=false
    ulimits: {memlock: {soft: -1, hard: -1}, nofile: 65535}
    volumes: [es:/usr/share/elasticsearch/data]
    healthcheck: {test: [CMD, curl, -f, "http://localhost:9200"], interval: 10s, retries: 30}
  logstash:
    image: logstash:8.15.0
    configs: [{source: pipeline, target: /usr/share/logstash/pipeline/logstash.conf}]
    ports: ["5044:5044", "12201:12201/udp"]
    depends_on: {elasticsearch: {condition: service_healthy}}
  kibana:
    image: kibana:8.15.0
    environment: {ELASTICSEARCH_HOSTS: "http://elasticsearch:9200"}
    ports: [5601:5601]
    depends_on: [elasticsearch]
volumes: {es: {}}
configs: {pipeline: {file: logstash.conf}}
"#;

const VOTES: &str = r#"
services:
  vote:
    image: dockersamples/examplevotingapp_vote
    ports: [5000:80]
    networks: [frontend]
    deploy:
      replicas: 2
      restart_policy: {condition: on-failure, delay: 5s, max_attempts: 3, window: 120s}
      placement:
        max_replicas_per_node: 1
        preferences: [{spread: node.labels.zone}]
  redis:
    image: redis:alpine
    networks: [frontend, backend]
  worker:
    image: dockersamples/examplevotingapp_worker
    platform: linux/amd64
    networks: [backend]
  proxy:
    image: nginx
    configs:
      - source: page
        target: /usr/share/nginx/html/index.html
    networks: [frontend]
networks:
  frontend:
  backend:
    internal: true
    ipam:
      config: [{subnet: 10.5.0.0/24}]
configs:
  page:
    content: |
      <h1>${DOMAIN}</h1> costs $$5
"#;

const BACKUP: &str = r#"
services:
  backup:
    extends: {file: common.yaml, service: base}
    command: |
      sh -c 'tar czf /backup/$$(date +%F).tgz \
        /data'
    volumes: [data:/data:ro, ~/backup:/backup]
    deploy:
      mode: replicated-job
      schedule: {cron: "0 3 * * *", time_zone: Europe/Berlin, overlap: skip}
  clean:
    extends: backup
    command: find /backup -mtime +30 -delete
    deploy:
      schedule: "0 4 * * sun"
volumes: {data: {name: app_data, external: true}}
"#;
