# A blog with its database. The password is a secret, the page a script that the stack brings.
version: "3.8"

services:
  db:
    image: postgres
    restart: always
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes: ["db_data:/var/lib/postgresql"]
    healthcheck:
      test: ["CMD-SHELL", "pg_isready -h 127.0.0.1 -U postgres"]
      interval: 1s
      timeout: 5s
      start_period: 5m
      start_interval: 1s
      retries: 60

  blog:
    image: postgres
    restart: always
    depends_on:
      db: {condition: service_healthy}
    environment:
      - PGHOST=db
      - PGUSER=postgres
    secrets:
      - source: db_password
        target: password
        uid: "999"
        mode: 0400
    configs:
      - source: posts
        target: /www/cgi-bin/posts
        mode: 0555
    command: httpd -f -p 8080 -h /www
    ports: ["8101:8080"]

volumes:
  db_data:

secrets:
  db_password: {file: ./password.txt}

configs:
  posts:
    content: |
      #!/bin/sh
      export PGPASSWORD=$$(cat /run/secrets/password)
      printf 'Content-Type: text/plain\r\n\r\n'
      [ "$$REQUEST_METHOD" = POST ] && text=$$(head -c "$$CONTENT_LENGTH")
      psql -qtA -v ON_ERROR_STOP=1 -v text="$$text" <<SQL 2>&1
      CREATE TABLE IF NOT EXISTS posts (id serial PRIMARY KEY, text text);
      INSERT INTO posts (text) SELECT :'text' WHERE :'text' <> '';
      SELECT id, text FROM posts ORDER BY id;
      SQL
