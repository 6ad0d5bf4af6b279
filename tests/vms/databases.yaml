# Two databases that start on the same node. When it is lost, one fails over and the other waits.
name: bank

x-postgres: &postgres
  image: dray-test/postgres:1
  restart: unless-stopped
  secrets: [db_password]
  environment: {PGDATA: /data/pg}
  deploy:
    placement: {constraints: [node.labels.databases == on]}
    update_config: {monitor: 0s}

services:
  moving:
    <<: *postgres
    volumes: ["moving:/data"]
    ports: ["5432:5432"]
    x-dray: {set: false, volume_loss: 10m, failover_delay: 0s}
  waiting:
    <<: *postgres
    volumes: ["waiting:/data"]
    ports: ["5433:5432"]
    x-dray: {set: false}

volumes:
  moving:
    x-dray: {copies: 2, every: 10s}
  waiting: # a snapshot would flush what only PostgreSQL's fsync is to save
    x-dray: {copies: 2, every: 1h, backup: {to: offsite, schedule: never}}

secrets:
  db_password: {environment: PGPASSWORD}
