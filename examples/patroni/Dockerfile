FROM debian:13-slim
RUN apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
      patroni python3-etcd python3-psycopg2 postgresql-17 etcd-server etcd-client haproxy wget \
    && rm -rf /var/lib/apt/lists/*
# A fixed id, so that a rebuilt image still owns the volumes.
RUN useradd --uid 1000 --create-home patroni && install -d -o patroni -g patroni /data
ENV LANG=C.UTF-8 PGHOST=/tmp PGUSER=postgres PATRONICTL_CONFIG_FILE=/patroni.yml
USER patroni
