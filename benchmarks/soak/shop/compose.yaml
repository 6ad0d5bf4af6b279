# A small shop: HTTPS -> nginx -> web -> PostgreSQL and Redis, with a worker, a migration, a nightly
# backup, a singleton, and a second Redis that fails over. The soak test writes .env and secrets/
# next to a copy of this directory. pgdata and Redis's directory exist before the first `dray up`.
# Odd seeds run it without `failover_delay` and `every`.
name: shop

x-app: &app
  image: ${REGISTRY}/shop/app:1
  restart: unless-stopped
  secrets: [db_password, api_key]

x-rolling: &rolling
  order: start-first
  failure_action: rollback
  monitor: 2s

x-check: &check
  interval: 4s
  timeout: 10s
  retries: 3
  start_period: 20s

services:
  nginx:
    image: dray-test/nginx:1
    restart: unless-stopped
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on: [web]
    healthcheck:
      <<: *check
      test: [CMD, wget, -qO-, "http://127.0.0.1/healthz"]
    x-dray:
      ingress: [{host: shop.test, port: 80, headers: {X-Route: "${ROUTE_VERSION}"}}]
    deploy: {replicas: 2, update_config: *rolling, rollback_config: {order: start-first}}

  web:
    <<: *app
    image: ${REGISTRY}/shop/app:${WEB_TAG}
    command: [python3, /app.py, web]
    hostname: "{{.Task.ID}}"
    environment: {RELEASE: "${WEB_RELEASE}", DEFECT: "${WEB_DEFECT}"}
    labels: {shop.release: "${WEB_RELEASE}"}
    ports: ["8000:8000"]
    depends_on:
      migrate: {condition: service_completed_successfully}
      redis: {condition: service_healthy}
    healthcheck:
      <<: *check
      test: [CMD, wget, -qO-, "http://127.0.0.1:8000/healthz"]
    deploy:
      replicas: ${WEB_REPLICAS}
      resources: {limits: {memory: 256M}}
      update_config: *rolling
      rollback_config: {order: start-first}

  worker:
    <<: *app
    command: [python3, /app.py, worker]
    environment: {DEFECT: "${WORKER_DEFECT}"}
    labels: {shop.release: "${WORKER_RELEASE}"}
    # The checks expect it not to move back to the project's data.
    x-dray: {rebalance: "off", failover_delay: 0s}
    depends_on:
      migrate: {condition: service_completed_successfully}
      redis: {condition: service_healthy}
    deploy:
      resources: {limits: {memory: 128M}}
      update_config: *rolling
      rollback_config: {order: start-first}

  migrate:
    <<: *app
    restart: "no"
    command: [python3, /app.py, migrate]
    environment: {RELEASE: "${MIGRATE_RELEASE}", DEFECT: "${MIGRATE_DEFECT}"}
    depends_on:
      db: {condition: service_healthy}

  billing:
    image: ${BILLING_IMAGE}
    restart: unless-stopped
    init: true
    command: [sleep, "2147483647"]
    labels: {shop.release: "${BILLING_RELEASE}"}
    x-dray: {singleton: true, failover_delay: 0s}

  db:
    image: dray-test/postgres:1
    restart: unless-stopped
    labels: {shop.release: "${DB_RELEASE}"}
    secrets: [db_password]
    environment: {PGDATA: /data/pg}
    volumes: ["pgdata:/data"]
    ports: ["5432:5432"]
    healthcheck:
      <<: *check
      start_period: 120s
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, shop]

  redis: &redis
    image: dray-test/redis:1
    restart: unless-stopped
    command: [redis-server, --dir, /data, --appendonly, "yes", --appendfsync, always, --protected-mode, "no"]
    volumes:
      - type: bind
        source: /var/lib/shop/redis
        target: /data
        bind: {create_host_path: true}
        x-dray: {backup: {to: offsite, schedule: never, keep: 2}}
    ports: ["6379:6379"]
    healthcheck:
      <<: *check
      test: [CMD, redis-cli, ping]

  cart:
    <<: *redis
    labels: {shop.release: "${CART_RELEASE}"}
    volumes: ["cartdata:/data"]
    ports: ["6380:6379"]
    x-dray: {volume_loss: 1m, failover_delay: 0s}

  backup:
    image: dray-test/postgres:1
    secrets: [db_password]
    volumes: ["dumps:/dumps"]
    command:
      - sh
      - -ec
      - |
        export PGPASSWORD=$$(cat /run/secrets/db_password)
        pg_dump -h db -U shop -Fc shop > /dumps/shop-$$(date +%F-%H%M%S).dump
    x-dray:
      schedule: {cron: "0 3 * * *", timezone: Europe/Berlin}

volumes:
  pgdata: {x-dray: {backup: {to: offsite, schedule: never, keep: 2}}}
  cartdata: {x-dray: {copies: 2, every: 10s}}
  dumps: {x-dray: {backup: {to: offsite, schedule: "@every 2m", keep: 2, consistent: false}}}
secrets:
  db_password: {file: secrets/db_password}
  api_key: {file: secrets/api_key}
