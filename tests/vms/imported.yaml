# A plain project that Docker Compose runs until dray imports it.
name: legacy

services:
  db:
    image: dray-test/postgres:1
    restart: unless-stopped
    secrets: [db_password]
    environment: {PGDATA: /data/pg}
    volumes: ["data:/data"]
    ports: ["5434:5432"]

volumes:
  data:

secrets:
  db_password: {file: password}
