# The project of tour.sh.
name: shop

x-service: &service
  image: dray-test/web:1
  stop_grace_period: 1s
  restart: unless-stopped
  deploy: {update_config: {monitor: 0s}}

services:
  web:
    <<: *service
    command: [sh, -c, "echo started $$RELEASE; test $$RELEASE != broken && exec /web"]
    environment: {RELEASE: "${WEB:-1}"}
    ports: ["8080:80"]
    secrets: [password]
    healthcheck: {test: [CMD, wget, -qO-, "http://127.0.0.1"], interval: 2s}
    deploy:
      replicas: 2
      update_config: {order: start-first, failure_action: rollback, monitor: 1s}
  canary:
    <<: *service
    environment: {RELEASE: "${CANARY:-1}"}
    x-dray: {canary: {steps: [50], pause: 1h}}
  colours:
    <<: *service
    environment: {RELEASE: "${COLOUR:-blue}"}
    x-dray: {blue_green: true}
  worker:
    <<: *service
    x-dray:
      autoscale: {min: 1, max: 2, queue: {command: echo 20, target: 10}}
  report:
    image: dray-test/busybox:1
    command: [echo, report is done]
    x-dray: {schedule: {cron: "* * * * *"}}
  monitor:
    <<: *service
    x-dray: {read_metrics: true}
  db:
    <<: *service
    volumes: ["data:/data"]
    healthcheck: {test: [CMD, test, -d, /data], interval: 2s}
    x-dray: {volume_loss: 1m, failover_delay: 0s}

volumes:
  data:
    x-dray: {copies: 2, every: 5s, backup: {to: offsite, schedule: never}}

secrets:
  password: {environment: PASSWORD}
