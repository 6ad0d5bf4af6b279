# PostgreSQL, and a writer that records whether another one ever has its volume.
name: legacy

services:
  db:
    image: dray-test/postgres:1
    restart: unless-stopped
    secrets: [db_password]
    environment: {PGDATA: /data/pg}
    volumes: ["data:/data"]
    ports: ["5434:5432"]
    pull_policy: never
  writer:
    image: 127.0.0.1:5000/writer:latest
    container_name: writer
    restart: unless-stopped
    init: true
    depends_on: [db]
    volumes: ["journal:/journal"]
    command:
      - sh
      - -c
      - |
        id=$$(cat /proc/sys/kernel/random/uuid); echo $$id >/journal/owner
        while sleep 0.05; do
          grep -q $$id /journal/owner || date >>/journal/second-writer
          echo $$RELEASE >>/journal/lines
        done

volumes: {data: {}, journal: {}}

secrets:
  db_password: {file: password}
