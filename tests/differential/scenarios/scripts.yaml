# The order of commands in 60 public scripts for deployments, upgrades, backups and cron jobs, on a
# stand-in project. A script that calls `docker` itself needs the containers on its own host.

x-parts:
  - &serving
    init: true
    restart: unless-stopped
    command: [sh, -c, 'trap "exit 0" TERM; echo ready $$RELEASE; while :; do sleep 1 & wait; done']
  - &here {deploy: {placement: {constraints: [node.hostname == host1]}}}
  - &db
    <<: [*serving, *here]
    image: dray-test/busybox:1
    pull_policy: never
    container_name: ${PROJECT}_db
    volumes: ["data:/data"]
    healthcheck: {test: [CMD, "true"], interval: 1s}
  - &web {<<: *serving, image: "${REGISTRY}/${PROJECT}:latest", depends_on: [db], environment: {V: "${V:-1}"}}
  - &builder {<<: *serving, build: "${APP:-app}", depends_on: [db], environment: {V: "${V:-1}"}}
  - &pulled {services: {db: *db, web: *web}, volumes: {data: {}}}
  - &pulled-here {services: {db: *db, web: {<<: [*web, *here]}}, volumes: {data: {}}}
  - &built {services: {db: *db, web: *builder}, volumes: {data: {}}}
  - &files
    app/Dockerfile: "FROM dray-test/busybox:1\nLABEL owner=builder\nENV RELEASE=1\n"
    # Moves the tag in the registry, and leaves this host's tag where it was.
    publish: |
      #!/bin/sh -e
      image=$REGISTRY/$PROJECT:latest; old=$(docker images -q $image)
      printf 'FROM dray-test/busybox:1\nLABEL owner=%s\nENV RELEASE=%s\n' $PROJECT $1 | docker build -q -t $image - >&2
      docker push -q $image >&2
      if [ "$old" ]; then docker tag $old $image; else docker rmi $image >&2; fi
    edit: "#!/bin/sh\nsed -i s/RELEASE=1/RELEASE=2/ app/Dockerfile\n"
    # An attached `up`, which is ended once it serves the release.
    attached: |
      #!/bin/bash
      compose up "${@:2}" >log 2>&1 &
      for _ in $(seq 120); do grep -q "| ready $1" log && break; sleep 0.5; done
      grep -c "^web-1 *| ready $1" log; kill $!; wait $!
  - &start "./publish 1 && compose up --wait >&2 && compose exec -T db sh -c 'echo rows >/data/table'"
  - &start-built "compose up --wait >&2 && compose exec -T db sh -c 'echo rows >/data/table'"
  - &release "compose exec -T web sh -c 'echo $RELEASE $V'"

script-d01:
  compose: *pulled
  files: *files
  steps: [*start, ./publish 2; compose down; compose pull; compose up -d, *release]

script-d02:
  compose: *pulled
  files: *files
  steps: [*start, "compose ps | awk '{print $1, $2 == \"IMAGE\" ? $0 : \"\"}' | tr -s ' '; V=2 compose up -d", *release]

script-d03:
  compose: *pulled
  files: *files
  steps: [*start, ./publish 2; compose pull && compose stop && ./attached 2]

script-d04:
  files: {<<: *files, prod.yml: *built}
  steps:
    - compose -f prod.yml up -d --build >&2
    - ./edit; compose -f prod.yml up -d --build >&2
    - compose -f prod.yml exec -T web sh -c 'echo $RELEASE'

script-d05:
  compose: *built
  files: *files
  steps: [*start-built, "set -e; ./edit; compose build >&2; compose pull && compose up -d", *release]

script-d06:
  compose: *pulled
  files: {<<: *files, prod.yml: {services: {web: {environment: {V: prod}}}}}
  steps: [*start, compose -f compose.yaml -f prod.yml up -d, *release]

script-d07:
  files: {<<: *files, deploy/stack.yml: *built, prod.env: "V=prod\nAPP=../app\nCOMPOSE_PROJECT_NAME=${PROJECT}\n"}
  steps:
    - compose --env-file prod.env -f deploy/stack.yml build >&2; compose --env-file prod.env -f deploy/stack.yml up -d
    - ./edit; compose --env-file prod.env -f deploy/stack.yml build >&2; compose --env-file prod.env -f deploy/stack.yml up -d
    - compose -p $PROJECT exec -T web sh -c 'echo $RELEASE $V'

script-d08:
  files: {<<: *files, prod.yml: *pulled}
  steps:
    - ./publish 1; compose -f prod.yml up -d
    - ./publish 2; compose -f prod.yml down --remove-orphans; compose -f prod.yml pull; compose -f prod.yml up -d --build >&2; compose -f prod.yml run web sh -c 'echo $RELEASE'

script-d09:
  compose: *pulled
  files: *files
  steps: [*start, ./publish 2; compose down; compose up -d, *release]

script-d10:
  compose: *built
  files: *files
  steps: [*start-built, ./edit; compose -f compose.yaml build web >&2; compose -f compose.yaml up --no-deps -d web, *release]

script-d11:
  compose: {services: {web: {<<: [*serving, *here], image: "${PROJECT}-app"}}}
  files: *files
  steps:
    - docker build -q -t $PROJECT-app app >&2; compose up -d
    - ./edit; docker build -q -t $PROJECT-app app >&2; ./attached 2 --force-recreate

script-d12:
  compose: *pulled
  files: *files
  steps:
    - *start
    - V=2 compose up -d; compose exec --user 0 web mkdir -m 777 /cache; compose exec --user 1000 web sh -c 'echo $V >/cache/built'; compose restart web
    - compose exec -T web cat /cache/built

script-d13:
  compose: *pulled
  files: *files
  steps: [*start, ./publish 2; compose stop; compose down; compose pull; compose up -d --build >&2, *release]

script-d14:
  compose: {services: {web: {<<: [*serving, *here], build: app, healthcheck: {test: [CMD, "true"], interval: 1s}}}}
  files: *files
  steps:
    - compose up --wait >&2
    - ./edit; compose build >&2; compose up -d --remove-orphans; id=$(compose ps -q web); eventually sh -c "docker inspect -f '{{.State.Health.Status}}' $id | grep -x healthy"
    - *release

script-d15:
  compose: *built
  files: *files
  steps:
    - *start-built
    - set -e; ./edit; compose config --quiet; compose pull; compose build web >&2; compose run --rm web sh -c 'echo $RELEASE'; compose up -d --remove-orphans; docker image prune -f --filter label=owner=$PROJECT >&2; compose ps --format '{{.Name}} {{.State}}'
    - *release

script-u01:
  compose: *pulled
  files: *files
  steps: [*start, ./publish 2; compose pull && compose up -d; docker image prune -f --filter label=owner=$PROJECT >&2, *release]

script-u02:
  compose: *pulled
  files: *files
  steps: [*start, ./publish 2; compose down; compose pull; ./attached 2; compose up -d, *release]

script-u03:
  compose: *pulled
  files: *files
  steps:
    - *start
    - ./publish 2; docker exec ${PROJECT}_db cat /data/table; compose pull; compose run --rm -e SKIP=1 web sh -c 'echo $RELEASE $SKIP'; compose up -d; compose run --rm web sh -c 'echo $RELEASE'
    - *release

script-u04:
  compose: *pulled
  files: *files
  steps: [*start, ./publish 2; compose pull; compose up -d, *release]

script-u05:
  compose: *built
  files: *files
  steps:
    - *start-built
    - set -e; ./edit; compose down -t 5 --rmi local --remove-orphans; compose up -d db; compose exec db cat /data/table; compose run --rm web sh -c 'echo $RELEASE' | tail -1; compose up --wait >&2
    - *release

script-u06:
  compose: *pulled-here
  files: *files
  steps:
    - *start
    - ./publish 2; compose config -q; ids=$(compose ps -q); echo $ids | wc -w; compose down; docker rm -f $ids >&2; compose pull; compose up -d --remove-orphans
    - *release

script-u07:
  compose: *pulled-here
  files: *files
  steps:
    - *start
    - ./publish 2; docker pull -q $REGISTRY/$PROJECT >&2; compose stop; ./attached 2; compose up -d; compose rm >&2; compose exec -u 1000 web sh -c 'echo $RELEASE $(id -u)'

script-u08:
  compose: *pulled-here
  files: *files
  steps: [*start, "./publish 2; compose down; compose pull; compose up -d; docker exec $PROJECT-web-1 sh -c 'echo $RELEASE'"]

script-u09:
  compose: *pulled
  files: *files
  steps: [*start, ./publish 2; compose pull; compose down; compose up -d, *release]

script-u10:
  compose: *pulled
  files: *files
  steps:
    - *start
    - ./publish 2; compose pull; compose down; compose up -d; compose logs -f web >log & eventually grep ready log; kill $!

script-u11:
  compose: *pulled-here
  files: *files
  steps:
    - *start
    - ./publish 2; docker pull -q $REGISTRY/$PROJECT >&2; compose stop; docker run --rm -v ${PROJECT}_data:/d dray-test/busybox:1 cat /d/table; compose up -d
    - *release

script-u12:
  compose: *pulled
  files: *files
  steps: [*start, compose down; V=2 compose up -d, *release]

script-b01:
  compose: *pulled
  files: *files
  steps: [*start, compose stop, compose up -d; compose exec db cat /data/table]

script-b02:
  compose: *pulled
  files: *files
  steps: [*start, compose run --rm db tar -C /data -c table | tar -xO]

script-b03:
  compose: *pulled
  files: *files
  steps:
    - *start
    - compose stop; docker run --rm --volumes-from ${PROJECT}_db dray-test/busybox:1 sh -c 'echo restored >/data/table'; compose up -d
    - compose exec -T db cat /data/table

script-b04:
  compose: *pulled
  files: *files
  steps:
    - *start
    - echo restored >dump; docker cp dump $(compose ps -q db):/dump >&2; compose exec db cp /dump /data/table; compose restart db
    - compose exec -T db cat /data/table /dump

script-b05:
  compose: *pulled
  files: *files
  steps:
    - *start
    - compose stop; docker run --rm -v ${PROJECT}_data:/d dray-test/busybox:1 sh -c 'echo restored >/d/table'; compose start
    - compose exec -T db cat /data/table

script-b06:
  compose: *pulled
  files: *files
  steps:
    - *start
    - compose down; docker volume rm ${PROJECT}_data; docker volume create ${PROJECT}_data; docker run --rm -v ${PROJECT}_data:/d dray-test/busybox:1 sh -c 'echo restored >/d/dump'; compose up -d
    - {do: compose exec -T db ls /data, ignore: [volumes]}  # the new volume has no labels of Compose

script-b07:
  compose: *pulled
  files: *files
  steps:
    - *start
    - set -e; compose ps --filter status=running | grep -c $PROJECT; compose stop; for v in $(docker volume ls -q --filter label=com.docker.compose.project=$PROJECT); do docker run --rm -v $v:/d dray-test/busybox:1 cat /d/table; done; compose up -d

# `docker start` finds no container after `create`, so dray restores nothing.
script-b08:
  compose: *pulled
  files: *files
  steps:
    - *start
    - docker exec ${PROJECT}_db cat /data/table | gzip >dump.gz; zcat dump.gz
    - compose down -v; compose pull; compose create; docker start ${PROJECT}_db >&2; zcat dump.gz | docker exec -i ${PROJECT}_db sh -c 'cat >/data/table'; compose up -d
    - docker exec ${PROJECT}_db cat /data/table

script-c01:
  compose: *pulled
  files: *files
  steps: [*start, compose up -d, compose stop web, compose up -d]

script-c02:
  compose: *pulled-here
  files: *files
  steps:
    - *start
    - ./publish 2; docker pull -q $REGISTRY/$PROJECT >&2; compose -f compose.yaml down; compose -f compose.yaml up -d
    - *release

script-c03:
  compose: *pulled
  files: *files
  steps:
    - *start
    - compose stop web
    - compose ps | wc -l; compose ps --services --filter status=running; compose ps --services; compose ps -a --services | sort

script-c04:
  compose: *pulled
  files: *files
  steps: [*start, "compose ps | grep $PROJECT-web-1 | grep -c ' Up '; compose exec -T web true"]

script-c05:
  compose: *pulled
  files: *files
  steps: [*start, "compose exec -T -u 1000 db sh -c 'id -u; cat /data/table'"]

# Twenty further scripts: the first results of searches for deployments, certificate renewals,
# backups, restores and units. The search named no repository for the last three.

# ajayvignesh01/server-tradeloop, upgrade.sh
further-01:
  compose: {services: {web: {<<: [*serving, *here], build: app}}}
  files: *files
  steps:
    - compose up -d >&2
    - do: |
        ./edit; old=$(docker ps -q -f name=$PROJECT-web | tail -1)
        compose up -d --no-deps --scale web=2 --no-recreate web --build >&2
        docker stop $old >&2; docker rm $old >&2
        compose up -d --no-deps --scale web=1 --no-recreate web
        compose exec -T web sh -c 'echo $RELEASE'
      ignore: [containers]  # Compose keeps the replica with the number 2

# atshelchin/sndra-link, deploy-zero-downtime.sh
further-02:
  compose: *built
  files: *files
  steps: [*start-built, "set -e; ./edit; compose up -d --build --no-deps web >&2; compose ps | awk '{print $1, $2}'", *release]

# homoludens/bookmarko, deploy_zero_downtime.sh
further-03:
  compose: *built
  files: *files
  steps:
    - *start-built
    - ./edit; compose build >&2; compose up -d --no-deps --remove-orphans --build >&2; docker image prune -f --filter label=owner=$PROJECT >&2; compose ps | wc -l
    - *release

# DEVENWAGH/dsatreknext, zero-downtime.sh
further-04:
  compose: {services: {one: &app {<<: *serving, build: app}, two: *app, proxy: {<<: *idle, depends_on: [one, two]}}}
  files: *files
  steps:
    - compose up -d >&2
    - ./edit; compose build --no-cache >&2; for s in one two; do compose up -d --no-deps $s; compose exec one sh -c 'echo $RELEASE'; compose exec two sh -c 'echo $RELEASE'; done; compose exec proxy true

# olonok69/test_claude_pa, renew-cert.sh
further-05:
  compose: {services: {proxy: {<<: [*idle, *here], volumes: ["./certs:/certs:ro"]}}}
  files: {certs/cert: "old\n"}
  steps:
    - compose up -d
    - docker run --rm -v $PWD/certs:/certs dray-test/busybox:1 sh -c 'echo new >/certs/cert'; compose restart proxy
    - compose exec -T proxy cat /certs/cert

# aradyuk/lets_encrypt-nginx-jenkins, lets_ecrypt/lets_encrypt_renew.sh
further-06:
  compose:
    services:
      proxy: &reloading
        <<: [*box, *here]
        container_name: ${PROJECT}_proxy
        command: [sh, -c, 'trap "cat /certs/cert" HUP; trap exit TERM; echo ready; while :; do sleep 1 & wait; done']
        volumes: ["certs:/certs"]
    volumes: {certs: {name: "${PROJECT}certs", external: true}}
  steps:
    - docker volume create ${PROJECT}certs; compose up -d; eventually sh -c 'compose logs | grep ready'
    - docker run --rm -v ${PROJECT}certs:/certs dray-test/busybox:1 sh -c 'echo new >/certs/cert'; compose kill -s HUP proxy
    - eventually sh -c 'compose logs | grep new'

# Woofka/nginx, ssl-renew.sh
further-07:
  compose: &renewed
    services:
      proxy: {<<: *reloading, volumes: ["./certs:/certs:ro"]}
      certbot: {<<: *box, restart: "no", entrypoint: [sh, -c, '[ "$$0" != renew ] || echo new >/certs/cert'], volumes: ["./certs:/certs"]}
  files: {certs/cert: "old\n"}
  steps:
    - {do: compose up -d, settle: true}
    - file=$PWD/compose.yaml; cd /; compose -f $file run certbot renew --dry-run && docker exec ${PROJECT}_proxy cat /certs/cert; cat ${file%/*}/certs/cert

# rudnovd/laundry-labels-app-api, ssl_renew.sh
further-08:
  compose: *renewed
  files: {certs/cert: "old\n"}
  steps:
    - {do: compose up -d, settle: true}
    - compose -f $PWD/compose.yaml run certbot renew --dry-run && compose -f $PWD/compose.yaml kill -s SIGHUP proxy
    - eventually sh -c 'compose logs proxy | grep new'

# qatrackplus/qatrackplus, deploy/dockerised/update-from-bitbucket.sh
further-09:
  compose: *built
  files: *files
  steps: [*start-built, "./edit; compose build >&2; compose up -d; compose run web sh -c 'echo $RELEASE && echo static'", *release]

# TeamNameBE/Ctf-Platform, build.sh
further-10:
  compose: {services: {web: {<<: *serving, build: app, volumes: ["static:/static"]}, proxy: {<<: *idle, depends_on: [web], volumes: ["static:/static"]}}, volumes: {static: {}}}
  files: *files
  steps:
    - compose up -d >&2
    - ./edit; compose up -d --build >&2; compose exec web sh -c 'echo $RELEASE >/static/file'; compose restart proxy

# mateusznowakdev/solar, update.sh
further-11:
  compose: {services: {db: *db, web: {<<: [*builder, *here]}}, volumes: {data: {}}}
  files: *files
  steps: [*start-built, "set -e; ./edit; compose up -d --build --force-recreate >&2; docker exec $PROJECT-web-1 sh -c 'echo $RELEASE'"]

# wseis/qmra, infra/deployment_scripts/04_deploy_latest.sh
further-12:
  compose: *built
  files: *files
  steps: [*start-built, set -e; ./edit; compose down; ./attached 2 --build]

# itzg/docker-minecraft-server, backup-volumes.sh
further-13:
  compose: *pulled
  files: *files
  steps:
    - *start
    - compose pause; for v in $(docker volume ls -q | grep ^$PROJECT); do docker run --rm -v $v:/d dray-test/busybox:1 cat /d/table; done; compose unpause

# robert0714/redmiine-docker-compose, README.md (a unit)
further-14:
  compose: *pulled
  files: *files
  steps:
    - *start
    - compose down -v && compose rm -fv >&2 && { docker volume ls -qf name=${PROJECT}_ | wc -l; compose up >log 2>&1 & eventually grep -c '^web-1 *| ready' log; compose down -v; wait $! || { cat log >&2; false; }; }

# jasonghlin/ConnectNow, practice/videoSrt/unitfile.bash
further-15:
  compose: *pulled
  files: *files
  steps:
    - ./publish 1; compose -f $PWD/compose.yaml up db >log 2>&1 & eventually grep -c '| ready' log; compose -f $PWD/compose.yaml restart db; compose -f $PWD/compose.yaml down; wait $!

# phillwatson/one-stop, db-restore.sh
further-16:
  compose: *pulled
  files: {<<: *files, backup/dump: "restored\n", restore.yaml: {services: {db: {<<: *db, volumes: ["data:/data", "./backup:/backup"]}}, volumes: {data: {}}}}
  steps:
    - *start
    - do: compose -f restore.yaml up -d db; terminal compose -f restore.yaml exec -it db cp /backup/dump /data/table >&2; compose -f restore.yaml down
      differs: {other-files-need-a-name: [volumes]}

# fake364/faketerest, scripts/run_project.sh
further-17:
  compose: {services: {db: {<<: *box, command: [httpd, -f, -h, /etc], ports: ["${PORT}:80"]}}}
  steps:
    - compose up -d
    - compose down; compose up -d; $PYTHON -c "import urllib.request as r; print(r.urlopen('http://localhost:$PORT/hostname').status)"

# A unit that removes what is left before it starts, and when it stops.
further-18:
  compose: *pulled
  files: *files
  steps:
    - *start
    - compose kill; compose rm -fv >&2; compose down; compose up --force-recreate >log 2>&1 & eventually grep -c '^web-1 *| ready' log; compose stop; compose rm -fv >&2; wait $!

# A unit with a reload.
further-19:
  compose: *pulled
  files: *files
  steps:
    - ./publish 1; compose pull --quiet --parallel && compose up -d
    - ./publish 2; compose pull --quiet --parallel && compose up -d
    - *release

# A restore for development.
further-20:
  compose: *pulled
  files: {<<: *files, dump: "restored\n"}
  steps:
    - compose up db --no-deps --wait -d; compose cp dump db:/dump; terminal compose exec -it -e PASSWORD=x db cp /dump /data/table >&2
