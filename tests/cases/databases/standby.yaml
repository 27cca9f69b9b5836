# MariaDB and SQLite under constant writes, each on a volume with a standby.
x-server: &server
  init: true
  deploy: {placement: {constraints: [node.role==worker]}}

services:
  mariadb:
    <<: *server
    image: mariadb:1
    volumes: [data:/var/lib/mysql]
  writer:
    image: mariadb:1
    init: true
    deploy: {placement: {constraints: [node.role==manager]}}
    command:
      - sh
      - -c
      - |
        while sleep 0.05; do
          timeout 5 mariadb -h mariadb -e "create table if not exists test.log (id char(36) primary key, n double, index (n));
            insert into test.log values (uuid(), rand()), (uuid(), rand()); update test.log set n = rand() order by n limit 20"
        done
  sqlite:
    <<: *server
    # This image has Python.
    image: rabbitmq:1
    volumes: [sqlite:/data]
    command:
      - python3
      - -c
      - |
        import random, sqlite3, time, uuid
        db = sqlite3.connect("/data/db", timeout=30)
        db.execute("pragma journal_mode = wal")
        db.execute("create table if not exists log (id text primary key, n real)")
        db.execute("create index if not exists by_n on log (n)")
        while True:
            with db:
                db.execute("insert into log values (?, ?)", (str(uuid.uuid4()), random.random()))
                db.execute("update log set n = random() where id in (select id from log order by n limit 20)")
            time.sleep(0.02)

volumes:
  data: {name: data, labels: {swarm.standby: 2s}}
  sqlite: {name: sqlite, labels: {swarm.standby: 2s}}
