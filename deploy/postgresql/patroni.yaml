scope: pg

# Patroni caches DNS answers for ten minutes. The service's virtual IP stays the same when its tasks are replaced.
etcd3:
  hosts: [etcd:2379]
  use_proxies: true

restapi:
  listen: 0.0.0.0:8008

# Applies only when the database is created. Later, use `patronictl edit-config`.
bootstrap:
  initdb: [data-checksums, encoding: UTF8, locale: C.UTF-8]
  dcs:
    # A commit waits for either standby, even while there is none. A failover promotes the one that is ahead.
    synchronous_mode: quorum
    synchronous_mode_strict: true
    # The primary's lease, in seconds. It must be at least loop_wait + 2 * retry_timeout.
    ttl: 20
    loop_wait: 2
    retry_timeout: 9
    postgresql:
      use_pg_rewind: true
      remove_data_directory_on_rewind_failure: true
      parameters:
        # How far a member can fall behind, and still catch up without a new copy.
        wal_keep_size: 1GB

postgresql:
  listen: 0.0.0.0:5432
  bin_dir: /usr/lib/postgresql/17/bin
  data_dir: /data/postgresql
  pgpass: /dev/shm/pgpass
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  parameters:
    unix_socket_directories: /tmp
  pg_hba:
    - local all all peer
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256

watchdog:
  mode: "off"
