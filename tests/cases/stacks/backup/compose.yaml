# A database that is saved by a schedule, and a page that has what was saved.
services:
  db:
    image: postgres
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/pg}
    secrets: [pg]
    shm_size: 128mb
    volumes: ["db:/var/lib/postgresql"]
    healthcheck: {test: "pg_isready -h 127.0.0.1", interval: 1s, start_period: 5m, start_interval: 1s, retries: 60}

  dump:
    image: postgres
    user: root
    secrets: [pg]
    command: sh -c 'PGPASSWORD=$$(cat /run/secrets/pg) pg_dumpall -h db -U postgres >/saved/new && mv /saved/new /saved/all.sql'
    volumes: ["saved:/saved"]
    depends_on: {db: {condition: service_healthy}}
    deploy:
      mode: replicated-job
      schedule: {cron: "* * * * *", time_zone: Europe/Berlin, overlap: skip}
      placement: {constraints: ["node.role == manager"]}

  files:
    image: busybox
    command: httpd -f -h /saved
    volumes: ["saved:/saved:ro"]
    ports: ["8108:80"]
    deploy: {placement: {constraints: ["node.role == manager"]}}

volumes: {db: , saved: }
secrets: {pg: {environment: PG_PASSWORD}}
