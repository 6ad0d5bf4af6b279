# The sequences of 30 public scripts, on an imported server. They are the first two results of each
# of 17 code searches (deploy, update, rollback, backup, restore, upgrade, certificate, cron, unit)
# that name their repository, are one sequence rather than a cheat sheet, act on existing containers
# or volumes, and were not used before; and one more deployment and update. None was chosen or
# dropped for its outcome.

x-parts:
  - &built
    compose.override.yaml: "services: {web: {image: !reset null, build: {context: app, args: [REGISTRY, PROJECT]}}}"

# EfremovEgor/submission_system_v2, scripts/deploy.sh
server-01-build-and-up:
  before: bin/start
  files: *built
  steps:
    - script: bin/edit 2; docker compose up --build -d; true
    - bin/state

# aml3ed/lumastic, bash/pull-restart.sh
server-02-down-build-migrate:
  before: bin/start
  files: *built
  steps:
    - script: |
        dc='docker-compose -f compose.yaml -f compose.override.yaml'
        $dc down; bin/edit 2; $dc build
        $dc run web sh -c 'echo migrated by $RELEASE >>/assets/built'
        $dc up -d
    - bin/state

# viminizer/estatein-front, deploy.sh
server-03-stop-rm-up:
  before: bin/start
  files: *built
  steps:
    - script: bin/edit 2; docker compose stop; docker compose rm -f; docker compose up -d
    - bin/state

# onyx-yk/rollback-devops, scripts/rollback.sh
server-04-rollback-by-build:
  before: bin/edit 2 && bin/start
  files: *built
  steps:
    - script: bin/edit 1; docker-compose down; docker-compose up -d --build; echo done
    - bin/state

# talha05011/your-local-dev, scripts/rollback.sh
server-05-rollback-by-tag:
  before: docker build -q --build-arg REGISTRY --build-arg PROJECT -t $PROJECT-web:previous app && bin/edit 2 && bin/start
  files: *built
  steps:
    - script: docker-compose down; docker tag $PROJECT-web:previous $PROJECT-web:latest; docker-compose up -d; echo done
    - bin/state

# smajti1/fakturomat, postgres.md in its documentation
server-06-upgrade-database:
  before: bin/start
  steps:
    - script: |
        set -e # typed by hand, so an error is seen
        docker-compose exec db cat /data/table >dump
        sed -i s/DB_VERSION=1/DB_VERSION=2/ .env
        docker-compose down
        docker volume rm ${PROJECT}_data
        docker-compose up --detach
        docker-compose exec -T db sh -c 'cat >>/data/table' <dump
    - bin/state

# YuriyKulakov/Zabbix-FullMonitoringStack, db_dump.sh
server-07-dump-with-only-the-database:
  before: bin/start
  steps:
    - script: docker-compose down; docker-compose up -d db; docker-compose exec db cat /data/table >dump; docker-compose down
    - cat dump

# rudnovd/laundry-labels-app-api, ssl_renew.sh
server-08-renew-by-run:
  before: bin/start
  files:
    compose.override.yaml:
      services:
        certbot: {image: "${REGISTRY}/busybox:1", command: ["true"], volumes: ["./certs:/certs"]}
  steps:
    - script: |
        dc="/usr/local/bin/docker-compose -f $PWD/compose.yaml -f $PWD/compose.override.yaml"
        $dc run certbot sh -c 'echo certificate 2 >/certs/cert' && $dc kill -s SIGHUP web
    - bin/state

# aradyuk/lets_encrypt-nginx-jenkins, lets_ecrypt/lets_encrypt_renew.sh
server-09-renew-in-external-volume:
  before: docker run --rm -v ${PROJECT}-certs:/certs $REGISTRY/busybox:1 sh -c 'echo certificate 1 >/certs/cert' && bin/start
  files:
    compose.override.yaml:
      services: {web: {volumes: ["certs:/certs"]}}
      volumes: {certs: {external: true, name: "${PROJECT}-certs"}}
  steps:
    - script: |
        docker run -t --rm -v ${PROJECT}-certs:/certs $REGISTRY/busybox:1 sh -c 'echo certificate 2 >/certs/cert'
        docker-compose kill -s HUP web
    - bin/state

# Laburen/firecrawl-modified, watchdog/watchdog.sh; one round of its loop
server-10-restart-unhealthy:
  before: bin/start
  files:
    compose.override.yaml:
      services:
        web: {healthcheck: {test: [CMD, test, "!", -e, /dev/shm/stuck], interval: 2s, retries: 1}}
  steps:
    - curl -s --noproxy '*' $NODE:$PORT/cgi-bin/stick
    - script: |
        list() { docker ps --filter health=unhealthy --filter name=$PROJECT --format '{{.ID}}'; }
        for _ in $(seq 20); do [ "$(list)" ] && break; sleep 0.5; done
        for id in $(list); do docker restart $id; done
    - bin/state

# rcdailey/nextcloud-cronjob, scripts/healthcheck.sh and scripts/find-container.sh
server-11-check-by-name:
  before: bin/start
  steps:
    - script: |
        id=$(docker ps --format '{{.Names}},{{.ID}}' | grep -E "^$PROJECT-web" | cut -d, -f2)
        docker inspect -f '{{.State.Running}}' "$id" | grep true || exit 1
    - bin/state

# jasonghlin/ConnectNow, practice/videoSrt/unitfile.bash: its stop, start, reload and stop
server-12-unit:
  before: bin/start
  steps:
    - script: |
        set -e
        dc="docker compose -f $PWD/compose.yaml"
        $dc down
        $dc up web >log 2>&1 & main=$!
        until bin/state | grep -q rows; do kill -0 $main; done
        $dc restart web
        bin/state >reloaded
        $dc down
        kill $main || true; wait $main || true
    - cat reloaded

# automated-assessment/nexus_monorepo, dump_db.sh
server-13-exec-into-gzip:
  before: bin/start
  files: {extra.yaml: {services: {db: {labels: {role: database}}}}}
  steps:
    - script: /usr/local/bin/docker-compose -f compose.yaml -f extra.yaml exec -T db cat /data/table | gzip >dump.gz
    - zcat dump.gz

# slawekgrzegorzewski/sg-server-app, docker/production_home/copy_to_docker/management/backup_data.sh
server-14-dump-into-mounted-directory:
  before: bin/start
  files: &with-backup-directory
    compose.override.yaml: {services: {db: {volumes: ["./backup:/backup"]}}}
  steps:
    - script: |
        docker exec $(docker ps -f name=$PROJECT-db --quiet) cp /data/table /backup/dump
        gzip -9 -c backup/dump >dump.gz
        rm -f backup/dump
    - zcat dump.gz

# rish-kun/dbsnap, restore.sh
server-15-copy-in-and-restore:
  before: bin/start
  files: &named-with-dump
    compose.override.yaml: {services: {db: {container_name: "${PROJECT}-db-1"}}}
    dump: "restored rows\n"
  steps:
    - script: docker cp ./dump $PROJECT-db-1:/dump; docker exec $PROJECT-db-1 cp /dump /data/table
    - bin/state

# xthezealot/docker-setup, run-db-pg-restore-dump.sh
server-16-restore-in-terminal:
  before: bin/start
  files: *named-with-dump
  steps:
    - script: |
        docker cp dump $PROJECT-db-1:/tmp/dump
        terminal "docker exec -it $PROJECT-db-1 sh -c 'cp tmp/dump /data/table && rm tmp/dump'"
    - bin/state

# danielmunro/moosehead, backup.sh; the archive goes to a directory, not to a bucket
server-17-detached-volume-backup:
  before: bin/start
  steps:
    - script: docker run --volume ${PROJECT}_data:/backup/data -v $PWD/out:/out --rm --detach --entrypoint sh $REGISTRY/busybox:1 -c 'tar -C /backup -cf /out/part data; mv /out/part /out/backup.tar' >id
    - "[ ! -s id ] || eventually tar -xOf out/backup.tar data/table"

# Blackhawk3d/minecraft-docker, backup.sh
server-18-volumes-from:
  before: bin/start
  steps:
    - script: docker run --rm --volumes-from $PROJECT-db-1 $REGISTRY/busybox:1 tar -cf - -C /data ./ >backup.tar
    - tar -xOf backup.tar ./table

# ajayvignesh01/server-tradeloop, upgrade.sh; its service publishes no port, and a proxy is in front
server-19-scale-up-and-remove-old:
  before: bin/start
  files:
    compose.override.yaml:
      services:
        app:
          build: {context: app, args: [REGISTRY, PROJECT]}
          init: true
          restart: unless-stopped
          command: [sh, -c, "mkdir -p /www; echo app $$RELEASE >/www/index.html; exec httpd -f -h /www"]
  steps:
    - script: |
        reload() { docker exec $PROJECT-web-1 wget -qO- $1 >seen; }
        bin/edit 2
        old=$(docker ps -f name=$PROJECT-app -q | tail -n1)
        docker compose up -d --no-deps --scale app=2 --no-recreate app --build
        new=$(docker ps -f name=$PROJECT-app -q | head -n1)
        address=$(docker inspect -f '{{range.NetworkSettings.Networks}}{{.IPAddress}}{{end}}' $new)
        curl --noproxy '*' -m 3 --retry-connrefused --retry 3 --retry-delay 1 --fail $address || exit 1
        reload $address
        docker stop $old; docker rm $old
        docker compose up -d --no-deps --scale app=1 --no-recreate app
        reload app
    - {do: cat seen, differs: {scaling-up-updates: [containers]}}

# atshelchin/sndra-link, deploy-zero-downtime.sh
server-20-build-one-service:
  before: bin/start
  files: *built
  steps:
    - script: set -e; bin/edit 2; docker compose up -d --build --no-deps web; docker compose ps
    - bin/state

# wk-j/postgres-backup, README.md
server-21-volume-to-archive-and-back:
  before: bin/start
  steps:
    - script: docker run --rm -v ${PROJECT}_data:/source:ro $REGISTRY/busybox:1 tar -cC /source . >backup.tar
    - tar -xOf backup.tar ./table; echo older rows >table; tar -cf older.tar ./table
    - script: docker run --rm -i -v ${PROJECT}_data:/target $REGISTRY/busybox:1 tar -xC /target <older.tar
    - bin/state

# MaciejGrudziaz/personal-planner, db/backup/run-pgdump.sh
server-22-dump-through-published-port:
  before: |
    echo "services: {db: {ports: ['$((PORT + 1)):80']}}" >compose.override.yaml && bin/start
  steps:
    - script: docker run --rm --network host $REGISTRY/busybox:1 wget -qO- $NODE:$((PORT + 1))/table >dump
    - cat dump

# iskovskikh/redtraktor, scripts/dump_db.sh
server-23-exec-as-user:
  before: mkdir -m 777 backup && bin/start
  files: *with-backup-directory
  steps:
    - script: docker exec -t -u 999 $PROJECT-db-1 cp /data/table ./backup/dump
    - cat backup/dump; stat -c %u backup/dump

# xprt64/todosample-cqrs-es, start-app.sh; its last command follows the logs until Ctrl-C
server-24-restart-and-exec:
  before: bin/start
  steps:
    - script: |
        docker-compose down --remove-orphans; docker-compose up -d
        docker exec -d $(docker ps --filter="name=$PROJECT-web" -q) sh -c 'echo cron runs >>/assets/built'
        timeout 5 docker-compose logs -f; code=$?; [ $code = 124 ] || exit $code
    - bin/state

# atsunaakiya/teletako, tasks/clean_to_webdav.sh
server-25-task-with-timeout:
  before: bin/start
  files:
    compose.override.yaml:
      services:
        clean:
          image: ${REGISTRY}/busybox:1
          profiles: [tasks]
          volumes: ["data:/data"]
          command: [sh, -c, "cat /data/table; echo cleaned >/data/table"]
  steps:
    - script: timeout 10m /usr/local/bin/docker-compose run --rm clean >>out.log
    - cat out.log; bin/state

# marcelop67/ducoproxy, update.sh
server-26-docker-pull-and-recreate:
  before: bin/start
  alone: true
  steps:
    - bin/publish 2
    - script: |
        set -e
        docker pull $REGISTRY/$PROJECT:latest
        docker-compose stop; docker-compose rm --force; docker-compose up -d --force-recreate
        docker image prune --force
    - bin/state

# rafsaf/Tribal-Wars-Planer, webhook/redeploy.stg.sh
server-27-prune-around-update:
  before: bin/start
  alone: true
  steps:
    - bin/publish 2
    - script: |
        docker image prune --force; docker-compose down
        docker-compose pull && docker-compose up -d
        docker image prune --force
    - bin/state

# maartenpaauw/smart-home, scripts/update.sh
server-28-update-and-prune-all:
  before: bin/start
  alone: true
  steps:
    - bin/publish 2
    - script: docker-compose pull; docker-compose down; docker-compose up -d; docker system prune -af; docker volume prune -f
    - bin/state

# ilazgo/docker-amp, .docker/restart.sh
server-29-remove-all-and-build:
  before: bin/start
  alone: true
  files: *built
  steps:
    - script: |
        bin/edit 2; docker-compose down
        docker rm $(docker ps -a -q); docker rmi $(docker images -q) -f
        docker-compose build; docker-compose up -d
    - bin/state

# urlshortenerteam/final_backend, redeploy.sh
server-30-kill-all-and-start-empty:
  before: bin/start
  alone: true
  steps:
    - bin/publish 2
    - script: |
        docker kill $(docker ps -aq); docker rmi -f $(docker images -q); docker system prune -f
        docker volume rm $(docker volume ls -qf dangling=true); docker network rm $(docker network ls -q)
        docker pull $REGISTRY/$PROJECT:latest
        docker-compose up -d
    - bin/state
