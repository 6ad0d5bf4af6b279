# Sequences of public scripts that once had another outcome on an imported server.

known-rollback-by-image-id:
  before: bin/start && docker inspect -f '{{.Image}}' $PROJECT-web-1 >previous && bin/publish 2 && eval "$PROGRAM up -d --pull always"
  files:
    compose.override.yaml: {services: {web: {healthcheck: {test: [CMD, "true"], interval: 2s}}}}
  steps:
    - script: |
        set -e; export COMPOSE_PROJECT_NAME=$PROJECT
        docker image inspect $(cat previous) >/dev/null
        docker tag $(cat previous) $REGISTRY/$PROJECT:latest
        docker compose down; docker compose up -d
        eventually sh -c 'docker compose ps --format json web | grep "\"Health\": *\"healthy\""'
    - bin/state

known-unit-with-plugin-path:
  before: bin/start
  steps:
    - script: set -e; dc=/usr/libexec/docker/cli-plugins/docker-compose; $dc down; $dc up -d
    - bin/state

# goauthentik/authentik, the page troubleshooting/postgres/upgrade_docker of its website
known-upgrade-after-down:
  before: bin/start
  steps:
    - script: |
        set -e # typed by hand, so an error is seen
        docker compose exec db cat /data/table >dump
        docker compose down
        docker volume create ${PROJECT}_copy
        docker run --rm -v ${PROJECT}_data:/from -v ${PROJECT}_copy:/to $REGISTRY/busybox:1 cp -a /from/. /to
        docker volume rm -f ${PROJECT}_data
        sed -i s/DB_VERSION=1/DB_VERSION=2/ .env; cp compose.yaml original
        sed -i 's/^  db:$/&\n    network_mode: none/' compose.yaml
        docker compose pull; docker compose up --force-recreate -d db
        docker compose exec -T db sh -c 'cat >>/data/table' <dump
        cp original compose.yaml; docker compose up --force-recreate -d
    - bin/state; docker run --rm -v ${PROJECT}_copy:/copy $REGISTRY/busybox:1 cat /copy/table

# Chocobozzz/PeerTube, support/doc/docker.md
known-upgrade-with-new-assets:
  before: bin/start
  files:
    compose.override.yaml: {services: {db: {volumes: ["./db:/data"]}, web: {volumes: ["./site.conf:/certs/cert:ro"]}}}
    site.conf: "configuration 1\n"
  steps:
    - bin/publish 2
    - script: |
        set -e # typed by hand, so an error is seen
        docker compose pull; docker compose down -v
        mv site.conf site.conf.old; echo configuration 2 >site.conf
        docker compose up -d
    - bin/state

# plausible/community-edition, the wiki page Upgrade-PostgreSQL
known-upgrade-after-rm:
  before: bin/start
  steps:
    - script: |
        set -e # typed by hand, so an error is seen
        docker compose stop web
        docker compose exec db cp /data/table /dump; docker compose cp db:/dump dump
        sed -i s/DB_VERSION=1/DB_VERSION=2/ .env
        docker compose stop web db; docker compose rm -f db
        docker volume rm ${PROJECT}_data
        docker compose up db -d
        docker compose cp dump db:/dump; docker compose exec db sh -c 'cat /dump >>/data/table'
        docker compose up -d
    - bin/state

# sfkpmr/docker-backup-script, docker-backup-as-root.sh
known-pause-and-archive:
  before: bin/start
  files: {compose.override.yaml: {services: {db: {volumes: ["./db:/data"]}}}}
  steps:
    - script: |
        set -e; dc="docker-compose -f $PWD/compose.yaml -f $PWD/compose.override.yaml"
        $dc pause && tar -czpf backup.tgz db && true
        $dc unpause
    - tar -xzOf backup.tgz db/table; bin/state

# planetary-social/ansible-scripts, roles/nostrface/templates/nostrface-image-update.sh.tpl
known-update-if-image-changed:
  before: bin/start
  files:
    update: |
      #!/bin/bash
      read_id() { docker inspect -f '{{.Id}}' $REGISTRY/$PROJECT:latest; }
      old=$(read_id); docker-compose pull -q
      if [ "$old" != "$(read_id)" ]; then docker-compose down; docker-compose up -d; fi
  steps:
    - bin/publish 2
    - script: ./update
    - bin/state; bin/publish 3
    - script: ./update
    - bin/state

# Noratrieb/vps, nginx/certs.md
known-certbot-takes-the-port:
  before: bin/start
  steps:
    - script: |
        docker stop $PROJECT-web-1
        $PYTHON -c "import socket; socket.create_server(('', $PORT))" && echo certificate 2 >certs/cert; code=$?
        docker start $PROJECT-web-1
        exit $code
    - bin/state
