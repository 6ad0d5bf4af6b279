# What `dray compose` does as Compose does, and dray's own commands do otherwise or not at all.

x-anchors:
  - &trapping {<<: *box, command: [sh, -c, 'trap "echo hup" HUP; trap "exit 0" TERM; echo ready; while :; do sleep 1 & wait; done']}
  - &two {services: {db: {<<: *idle, container_name: "${PROJECT}_db"}, web: {<<: *idle, ports: ["127.0.0.1:${PORT}:80"]}}}

compose-up-returns-with-started-containers:
  quick: true
  compose:
    services:
      db: {<<: *idle, healthcheck: {test: [CMD, "true"], interval: 1s}}
      web: {<<: *idle, depends_on: {db: {condition: service_healthy}}}
      seed: {<<: *box, command: [echo, seeded]}
  steps:
    - {do: compose --parallel 2 up -d --pull missing, settle: true}
    - compose exec --interactive=false -T=true web sh -c 'echo kept >/file'; compose restart --timeout 1 web; compose exec web cat /file
    - {do: compose up --detach=true, settle: true}
    - compose logs --tail all seed
    - compose --compatibility config -q; compose up --nope

compose-up-fails-with-an-unhealthy-dependency:
  compose:
    services:
      db: {<<: *idle, healthcheck: {test: [CMD, "false"], interval: 1s, retries: 1}}
      web: {<<: *idle, depends_on: {db: {condition: service_healthy}}}
  steps:
    - {do: compose up -d, ignore: [containers]}
    - {do: compose up --wait db, ignore: [containers]}

compose-up-fails-with-a-failed-migration:
  compose:
    services:
      migrate: {<<: *box, command: ["false"]}
      web: {<<: *idle, depends_on: {migrate: {condition: service_completed_successfully}}}
  steps:
    - {do: compose up -d, ignore: [containers]}

compose-up-fails-without-the-program:
  compose: {services: {web: {image: "dray-test/busybox:1", command: [/missing]}}}
  steps:
    - {do: compose up -d, ignore: [containers]}
    - {do: compose run --rm web, ignore: [containers]}

compose-up-follows-the-logs:
  compose: {services: {job: {<<: *box, command: [sh, -c, "echo done; exit 3"]}}}
  steps:
    - compose up 2>&1 | grep -a '| done'
    - {do: compose up --exit-code-from job >&2, ignore: [containers]}

compose-commands-spare-orphans-and-profiles:
  compose: {services: {web: {<<: *idle, volumes: ["data:/data"]}, debug: {<<: *idle, profiles: [debug]}}, volumes: {data: {}}}
  files: {old.yaml: {services: {old: *idle}}}
  steps:
    - compose -f compose.yaml -f old.yaml --profile debug up -d; compose exec web touch /data/x
    - compose ps --orphans=false --services
    - compose stop
    - compose start
    - compose restart
    - compose down -v
    - {do: compose kill --remove-orphans, differs: {kill-is-a-stop: [containers]}}
    - compose --profile debug down --remove-orphans

compose-commands-accept-a-missing-project:
  steps:
    - cd /; for verb in stop restart kill "rm -f" logs "ps -q" "images -q" top "volumes -q" down "down -v"; do compose -p $PROJECT $verb 2>/dev/null; echo $verb $?; done

compose-ps-has-the-columns-and-keys:
  compose: *two
  steps:
    - compose up -d
    - compose ps | head -1 | tr -s ' '
    - compose ps --format '{{.Name}} {{.Service}} {{.State}} {{.Image}} {{.Command}} [{{.Health}}] {{.ExitCode}} {{.Ports}}'
    - compose ps --format 'table {{.Service}}\t{{.State | upper}}' --no-trunc
    - compose ps --format json web | $PYTHON -c 'import json, sys; row = json.load(sys.stdin); print(sorted(set(row) - {"Engine"}), row["Publishers"], len(row["ID"]))'
    - compose ps -q | wc -c; compose ps missing
    - compose stop db; compose ps --status exited --format '{{.Name}} {{.State}}'; compose ps -aq | wc -c
    - compose ls --filter name=$PROJECT --format json | $PYTHON -c 'import json, sys; (row,) = json.load(sys.stdin); print(list(row), row["Name"], row["Status"])'
    - compose ls -a --filter name=$PROJECT | awk '{print $1, $2, $3}'

compose-lists-images-processes-and-usage:
  compose: {services: {web: {<<: *idle, volumes: ["data:/data", /anonymous]}, other: {<<: *idle, volumes: ["more:/more"]}}, volumes: {data: {}, more: {}}}
  steps:
    - compose up -d
    - compose images web | awk '{print $1, $2, $3, $4}'; [ $(compose images -q) = $(docker images -q --no-trunc dray-test/busybox:1 | cut -d':' -f2) ]
    - compose images --format json web | $PYTHON -c 'import json, sys; print(sorted(set(json.load(sys.stdin)[0]) - {"LastTagTime"}))'
    - compose top web | awk '{print $1, $2, $3, $NF}'
    - compose stats --no-stream -a --no-trunc web | head -1 | tr -s ' '; compose stats --no-stream --format '{{.Name}} {{.PIDs}}' web
    - compose volumes; compose volumes -q web; compose volumes --format '{{.Name}} {{.Scope}}' other

compose-events-follow-the-containers:
  compose: {services: {web: *trapping}}
  steps:
    - compose up -d; compose events --json >log & sleep 2; compose restart; eventually grep -q '"start"' log; kill $!
    - $PYTHON -c 'import json; rows = [json.loads(line) for line in open("log")]; print([row["action"] for row in rows if row["action"] in ("die", "start")], list(rows[-1]), rows[-1]["service"], rows[-1]["attributes"]["name"])'

compose-kill-and-rm:
  compose: {services: {web: {<<: *trapping, restart: always, volumes: [/cache]}, db: *idle}}
  steps:
    - compose up -d; compose exec web touch /cache/old; eventually sh -c 'compose logs web | grep ready'
    - compose kill -s HUP web; eventually sh -c 'compose logs web | grep hup'
    - {do: compose kill db, differs: {kill-is-a-stop: [containers]}}
    - compose rm -f >&2
    - compose rm --stop -v -f web >&2
    - compose up -d; compose exec web ls /cache

compose-up-renews-anonymous-volumes:
  compose: {services: {web: {<<: *idle, volumes: [/cache, "data:/data"]}, other: {<<: *idle, volumes: [/cache]}}, volumes: {data: {}}}
  steps:
    - compose up -d; compose exec web touch /cache/old /data/old; compose exec other touch /cache/old
    - compose up -d -V web
    - compose exec web ls /cache /data; compose exec other ls /cache

compose-create-starts-nothing:
  compose: {services: {db: *idle, web: {<<: *idle, depends_on: [db]}, later: {<<: *idle, profiles: [later]}}}
  steps:
    - do: compose create --scale web=2 --pull missing --quiet-pull --no-build --remove-orphans -y
      differs: {create-makes-no-container: [containers]}
    - compose ps -q; compose ps -a --format '{{.Name}} {{.State}}'
    - {do: compose start, differs: {create-makes-no-container: [containers]}}
    - compose --dry-run create --build --force-recreate >&2; compose create --no-recreate --scale web=2
    - {do: compose up --no-start later, differs: {create-makes-no-container: [containers]}}

compose-scale-applies-the-file:
  compose: {services: {web: *idle}}
  steps: [compose scale web=2, compose scale --no-deps web=1]

compose-pushes-and-removes-images:
  compose: {services: {web: {init: true, command: [sleep, "9999"], build: ., image: "${REGISTRY}/${PROJECT}:${TAG:-1}"}, unnamed: {init: true, command: [sleep, "9999"], build: .}}}
  files:
    Dockerfile: "FROM dray-test/busybox:1\nARG V\nENV V=$V\n"
    pushed: "#!/bin/sh\nimage=$REGISTRY/$PROJECT:1\ndocker rmi $image >&2; docker run --rm $image sh -c 'echo $V'\n"
  steps:
    - compose build --build-arg V=${PROJECT}1 >&2; compose push -q --include-deps; ./pushed
    - compose build --push --build-arg V=${PROJECT}2 >&2; ./pushed
    - TAG=unbuilt compose push; echo $?; TAG=unbuilt compose push --ignore-push-failures
    - compose up -d >&2; compose down --rmi local; docker images -q $PROJECT-unnamed | wc -l; docker images -q $REGISTRY/$PROJECT:1 | wc -l
    - compose down --rmi all; docker images -q $REGISTRY/$PROJECT:1 | wc -l
    - compose build --ssh default=/no/such/key missing
