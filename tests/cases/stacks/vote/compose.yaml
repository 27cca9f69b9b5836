# Votes go into a queue, a worker counts them in a database, a page shows the result.
services:
  vote:
    image: redis
    command: httpd -f -h /www
    configs: [{source: vote, target: /www/cgi-bin/vote, mode: 0555}]
    depends_on:
      redis:
        condition: service_healthy
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1/cgi-bin/vote"]
      interval: 5s
      timeout: 5s
      retries: 3
      start_period: 10s
    ports: ["8107:80"]
    networks: [front-tier, back-tier]
    deploy: {replicas: 2}

  result:
    extends: {service: worker}
    command: httpd -f -p 8080 -h /www
    configs: [{source: result, target: /www/cgi-bin/result, mode: 0555}]
    ports: ["8117:8080"]
    networks: [front-tier, back-tier]

  worker:
    image: postgres
    environment: &database {PGHOST: db, PGUSER: postgres, PGPASSWORD: postgres}
    configs: [{source: count, target: /count}]
    command: sh /count
    depends_on:
      redis:
        condition: service_healthy
      db:
        condition: service_healthy
    networks: [back-tier]

  redis:
    image: redis
    healthcheck: {test: redis-cli ping, interval: "5s", start_period: 20s, start_interval: 500ms}
    networks: [back-tier]

  db:
    image: postgres
    environment: {POSTGRES_PASSWORD_FILE: /password}
    configs: [{source: password, target: /password}]
    volumes: ["db-data:/var/lib/postgresql"]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: "5s", start_period: 5m, start_interval: 500ms}
    networks: [back-tier]

  # Only with the profile "seed": votes that nobody gave.
  seed:
    image: busybox
    command: ["false"]
    profiles: ["seed"]
    depends_on: [vote]

volumes:
  db-data:
networks:
  front-tier:
  back-tier:
configs:
  password: {content: postgres}
  vote:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\r\n\r\n'
      [ -z "$$QUERY_STRING" ] || redis-cli -h redis rpush votes "$$QUERY_STRING"
  count:
    content: |
      psql -qc 'CREATE TABLE IF NOT EXISTS votes (choice text PRIMARY KEY, number int)'
      while :; do
          printf 'BLPOP votes 5\r\n' | nc -w 6 redis 6379 | tr -d '\r' | sed -n 5p >/tmp/choice
          [ -s /tmp/choice ] || continue
          echo "INSERT INTO votes VALUES (:'choice', 1) ON CONFLICT (choice) DO UPDATE SET number = votes.number + 1" |
              psql -q -v choice="$$(cat /tmp/choice)"
      done
  result:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\r\n\r\n'
      psql -qtAc 'SELECT choice, number FROM votes'
