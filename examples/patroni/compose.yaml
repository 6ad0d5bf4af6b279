name: patroni

x-common: &common
  build: .
  restart: unless-stopped
  networks: [cluster]

services:
  # Applications connect to db:5432, which leads to the current primary.
  db:
    <<: *common
    command: [haproxy, -W, -db, -f, /haproxy.cfg]
    configs: [{source: haproxy, target: /haproxy.cfg}]
    networks: [default, cluster]
    deploy: {mode: global}

  pg:
    <<: *common
    hostname: "pg-{{.Task.Slot}}"
    init: true
    command:
      - sh
      - -ec
      - |
        name=$$(hostname) password=$$(cat /run/secrets/db_password)
        export PATRONI_NAME=$$name
        export PATRONI_RESTAPI_CONNECT_ADDRESS=$$name:8008 PATRONI_POSTGRESQL_CONNECT_ADDRESS=$$name:5432
        export PATRONI_SUPERUSER_PASSWORD="$$password" PATRONI_REPLICATION_PASSWORD="$$password"
        exec patroni /patroni.yml
    configs: [{source: patroni, target: /patroni.yml}]
    secrets: [db_password]
    volumes: ["pg:/data"]
    shm_size: 256m
    stop_grace_period: 30s
    healthcheck:
      # A standby counts only once it replicates.
      test: >-
        wget -qO- http://127.0.0.1:8008/health |
        grep -Eq '"role": "primary"|"replication_state": "streaming"'
      interval: 5s
      start_period: 10m
    deploy: {replicas: 3}
    x-dray:
      set: {primary: "wget -qO- http://127.0.0.1:8008/primary"}

  etcd:
    <<: *common
    hostname: "etcd-{{.Task.Slot}}"
    command: [etcd]
    environment:
      ETCD_NAME: "etcd-{{.Task.Slot}}"
      ETCD_DATA_DIR: /data/etcd
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: "http://etcd-{{.Task.Slot}}:2380"
      ETCD_ADVERTISE_CLIENT_URLS: "http://etcd-{{.Task.Slot}}:2379"
      ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
      ETCD_AUTO_COMPACTION_RETENTION: 1h
    volumes: ["etcd:/data"]
    healthcheck:
      test: [CMD, wget, -qO-, "http://127.0.0.1:2379/health"]
      interval: 5s
      start_period: 2m
    deploy: {replicas: 3}

networks:
  # etcd and Patroni's API have no passwords: keep applications off this network.
  cluster: {internal: true}

configs:
  haproxy: {file: haproxy.cfg}
  patroni: {file: patroni.yml}

secrets:
  db_password: {environment: DB_PASSWORD}

volumes:
  etcd: {name: "${COMPOSE_PROJECT_NAME}_etcd-{{.Task.Slot}}"}
  pg:
    name: "${COMPOSE_PROJECT_NAME}_pg-{{.Task.Slot}}"
    x-dray:
      backup: {to: offsite, schedule: "@daily", keep: 14}
