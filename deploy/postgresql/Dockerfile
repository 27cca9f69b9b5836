# The image of all services in compose.yaml. See docs/postgresql.md.
FROM debian:13-slim
ARG PACKAGES="patroni python3-etcd postgresql-17 etcd-server etcd-client haproxy curl jq"
# The user's ID is fixed, so that a rebuilt image can read the volumes.
RUN useradd --system --uid 999 --user-group --home-dir /var/lib/postgresql postgres \
    && install -d -o postgres -g postgres /data \
    && apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends $PACKAGES \
    && rm -rf /var/lib/apt/lists/* /var/lib/postgresql/17 /etc/postgresql/17
USER postgres
