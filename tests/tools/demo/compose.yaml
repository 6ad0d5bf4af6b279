# What the demo runs: an ordinary Compose file.
name: demo

services:
  web:
    build: ./web
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1/cgi-bin/who"]
      interval: 1s
      timeout: 1s
      retries: 3
    stop_grace_period: 2s
    deploy:
      replicas: 3
      resources:
        reservations:
          cpus: "0.1"
          memory: 16m

  client:
    image: dray-test/busybox:1
    restart: unless-stopped
    command: ["sh", "-c", "trap exit TERM; while :; do sleep 1; done"]
    stop_grace_period: 2s
    depends_on:
      web:
        condition: service_healthy

  migrate:
    image: dray-test/busybox:1
    command: ["sh", "-c", "echo tables are there"]
    deploy:
      mode: replicated-job
      replicas: 1
