# MariaDB in a bind mount and RabbitMQ without `hostname`, neither with a health check.
# Each has a client that logs its acknowledged writes in /run/ledger on the manager.
x-server: &server
  deploy: {placement: {constraints: [node.role==worker]}}
x-client: &client
  init: true
  volumes: [/run/ledger:/ledger]
  deploy: {placement: {constraints: [node.role==manager]}}

services:
  db:
    <<: *server
    image: mariadb:1
    volumes: [/var/lib/swarm/mysql:/var/lib/mysql]
  broker:
    <<: *server
    image: rabbitmq:1
    volumes: [queues:/var/lib/rabbitmq]
  writer:
    <<: *client
    image: mariadb:1
    command:
      - sh
      - -c
      - |
        while sleep 0.2; do
          row=$$(cat /proc/sys/kernel/random/uuid)
          timeout 5 mariadb -h db -e "create table if not exists test.log (id text); insert into test.log values ('$$row')" &&
            echo $$row >>/ledger/rows
        done
  publisher:
    <<: *client
    image: rabbitmq:1
    command:
      - python3
      - -c
      - |
        import time, uuid, pika
        channel = pika.BlockingConnection(pika.ConnectionParameters("broker", heartbeat=5)).channel()
        channel.queue_declare("log", durable=True)
        channel.confirm_delivery()
        while True:
            body = str(uuid.uuid4())
            channel.basic_publish("", "log", body, pika.BasicProperties(delivery_mode=2), mandatory=True)
            with open("/ledger/messages", "a") as ledger:
                print(body, file=ledger)
            time.sleep(0.2)

volumes:
  queues:
