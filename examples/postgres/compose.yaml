name: postgres

services:
  db:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes: ["pgdata:/var/lib/postgresql/data"]
    shm_size: 256m
    stop_grace_period: 1m
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, shop]
      interval: 10s
      start_period: 2m
    deploy:
      placement: {constraints: [node.labels.db == true]}

  dump:
    image: postgres:17
    entrypoint: [sh, -ec]
    command:
      - |
        export PGPASSWORD=$$(cat /run/secrets/db_password)
        pg_dump -h db -U shop -Fc -f /dumps/partial shop
        mv /dumps/partial /dumps/shop-$$(date +%F-%H%M%S).dump
        find /dumps -name 'shop-*.dump' -mtime +14 -delete
    secrets: [db_password]
    # The second mount covers the image's VOLUME, which this job does not use.
    volumes: ["dumps:/dumps", {type: tmpfs, target: /var/lib/postgresql/data}]
    depends_on:
      db: {condition: service_healthy}
    deploy:
      # Dumps must survive the loss of the database's node.
      placement: {constraints: [node.labels.dumps == true]}
    x-dray:
      schedule: "0 3 * * *"

secrets:
  db_password: {environment: DB_PASSWORD}

volumes:
  pgdata:
  dumps:
