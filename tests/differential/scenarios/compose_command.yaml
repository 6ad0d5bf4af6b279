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
    - {do: compose run --rm web, ignore: [containers], differs: {run-start-failure-is-125: [exit]}}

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
    - compose kill --remove-orphans
    - compose --profile debug down --remove-orphans

compose-commands-accept-a-missing-project:
  steps:
    - do: cd /; for verb in stop restart kill "rm -f" logs "ps -q" "images -q" top "volumes -q" down "down -v"; do compose -p $PROJECT $verb; echo $verb $?; done
      differs: {usage-errors-are-2: [stdout]}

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
    - compose stats --no-stream --aggregate --format json | $PYTHON -c 'import json, sys; row = json.load(sys.stdin); print(sorted(row), row["Containers"], row["PIDs"])'
    - compose stats --no-stream --all-projects | awk 'NR == 1 || $1 == ENVIRON["PROJECT"] {print $1, $2, $NF}'
    - compose stats --aggregate web
    - compose volumes | sort; compose volumes -q web; compose volumes --format '{{.Name}} {{.Scope}}' other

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
    - compose kill db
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
    - compose create --scale web=2 --pull missing --quiet-pull --no-build --remove-orphans -y
    - compose ps -q; compose ps -a --format '{{.Name}} {{.State}}'
    - compose start
    - compose --dry-run create --build --force-recreate >&2; compose create --no-recreate --scale web=2 >&2
    - compose up --no-start later

compose-create-leaves-a-global-service-for-its-start:
  compose: {services: {agent: {<<: *idle, deploy: {mode: global, placement: {constraints: [node.hostname == host1]}}}}}
  steps:
    - {do: compose create, differs: {create-makes-no-container: [containers]}}
    - {do: compose start, differs: {create-makes-no-container: [containers]}}
    # A global service's replica has the number of its node, which varies.
    - {do: compose stop, ignore: [containers]}
    - compose ps -a --format '{{.State}}'
    - {do: "compose start >&2; compose ps -a --format '{{.State}}'", ignore: [containers]}

compose-obeys-docker-stop-and-start:
  compose:
    services:
      db: {<<: *idle, restart: unless-stopped, volumes: ["data:/data"], deploy: {placement: {constraints: [node.hostname == host1]}}}
      web: {<<: *idle, depends_on: [db], deploy: {placement: {constraints: [node.hostname == host1]}}}
    volumes: {data: {}}
  files:
    runs: "#!/bin/sh\ncompose ps --services --status running | grep -qx $1\n"
  steps:
    - compose create
    - docker start $PROJECT-web-1; docker exec $PROJECT-web-1 true; eventually ./runs web
    - compose up -d
    - docker stop $PROJECT-db-1; eventually sh -c '! ./runs db'; compose exec -T web true
    - docker start $PROJECT-db-1; eventually ./runs db; compose exec -T db touch /data/file
    - docker restart $PROJECT-db-1; eventually compose exec -T db true; eventually ./runs db
    - docker stop $PROJECT-db-1; eventually sh -c '! ./runs db'; compose up -d
    - compose stop db; docker start $PROJECT-db-1; docker exec $PROJECT-db-1 ls /data; eventually ./runs db

compose-scale-applies-the-file:
  compose: {services: {web: *idle}}
  steps: [compose scale web=2, compose scale --no-deps web=1, compose scale --dry-run web=1]

compose-pushes-and-removes-images:
  compose: {services: {web: {init: true, command: [sleep, "9999"], build: ., image: "${REGISTRY}/${PROJECT}:${TAG:-1}"}, unnamed: {init: true, command: [sleep, "9999"], build: .}}}
  files:
    Dockerfile: "FROM dray-test/busybox:1\nARG V\nENV V=$V\n"
    pushed: "#!/bin/sh\nimage=$REGISTRY/$PROJECT:1\ndocker rmi $image >&2; docker run --rm $image sh -c 'echo $V'\n"
  steps:
    - compose build --build-arg V=${PROJECT}1 >&2; compose push -q --include-deps; ./pushed
    - compose build --push --build-arg V=${PROJECT}2 >&2; ./pushed
    - TAG=unbuilt compose push; echo $?; TAG=unbuilt compose push --ignore-push-failures >&2
    - TAG=unbuilt compose push --ignore-missing
    - compose up -d >&2; compose down --rmi local; docker images -q $PROJECT-unnamed | wc -l; docker images -q $REGISTRY/$PROJECT:1 | wc -l
    - compose down --rmi all; docker images -q $REGISTRY/$PROJECT:1 | wc -l
    - compose build --ssh default=/no/such/key missing

compose-output-that-scripts-parse:
  compose:
    services:
      web: {<<: *idle, ports: ["${PORT}:80"], depends_on: [db], labels: {a: b}, healthcheck: {test: [CMD, "true"], interval: 1s}}
      db: {<<: *box, command: [sh, -c, "echo out; sleep 0.2; echo err: x >&2; exec sleep 9999"], expose: [5432], x-dray: {wait_for_ports: false}}
      seed: {<<: *box, command: [sh, -c, "exit 3"]}
  steps:
    - {do: compose up -d; compose up --wait web >&2, settle: true}
    - compose ps web -q | wc -l; compose ps --format '{{.Status}}' web | grep -o '(healthy)'; compose ps --format '{{.Health}}' web
    - compose ps -a --format '{{.Service}} {{.State}} {{.ExitCode}}'; compose ps -a | grep -o 'Exited (3)'; compose ps -q seed; compose ps --status=exited --services
    - compose ps --format '{{.Service}} {{.Label "com.docker.compose.service"}} {{.Label "a"}}'
    - compose ps --format '{{range .Publishers}}{{.TargetPort}} {{end}}' web | cut -d' ' -f1
    - compose ps --format '{{.Ports}}' db; compose ps --format '{{json .State}}' db; compose ps --format 'table {{.Name}}\t{{.Service}}'
    - compose port web 80; compose port web 81; echo $?
    - compose logs --no-color --tail=1 db; compose logs --no-log-prefix db 2>/dev/null; compose logs --since 1h -n 5 db | wc -l; compose logs -t db | sed 's/[0-9]/0/g'
    - compose logs nope; echo $?; compose exec -T seed true; echo $?; compose exec -T nope true; echo $?; compose exec -T web /missing >/dev/null; echo $?
    - for verb in stop start restart kill "rm -f" pull build images top; do compose $verb nope >/dev/null 2>&1; echo $verb $?; done
    - do: compose config --services | grep -v seed; compose ls -q | grep -c $PROJECT; compose ls --format json | grep -c "$PWD/compose.yaml"
      differs: {ls-has-relative-paths: [exit, stdout]}

compose-commands-before-the-first-up:
  compose: {services: {web: {<<: *idle, volumes: ["data:/data"]}}, volumes: {data: {}}}
  steps:
    - for verb in ps "ps -q web" "ps --services" "ps --format json" "logs web" stop "stop web" start "start web" restart "restart web" kill "kill -s HUP web" "rm -f" "rm -sf web" "down web" down "down --rmi all nope" "exec -T web true" "port web 80" images top "cp web:/x ." "wait web"; do compose $verb 2>/dev/null | tr -s ' '; echo "$verb $?"; done

compose-variables-select-the-project:
  files:
    deploy/base.yml: {services: {web: {<<: *idle, environment: {V: "${V:-none}"}}, tools: {<<: *idle, profiles: [tools]}}}
    deploy/more.yml: {services: {more: *idle}}
    prod.env: "V=prod\n"
    .env: "COMPOSE_FILE=deploy/base.yml:deploy/more.yml\nCOMPOSE_PROJECT_NAME=${PROJECT}\nCOMPOSE_HTTP_TIMEOUT=200\n"
  steps:
    - COMPOSE_PROFILES=tools COMPOSE_BAKE=true DOCKER_BUILDKIT=1 compose up -d --quiet-pull
    - compose ps --services; compose exec -T tools true; compose logs tools; compose restart tools
    - compose --project-directory . -p $PROJECT --env-file prod.env -f deploy/base.yml --ansi never --progress plain up -d --remove-orphans web
    - cd /; compose -p $PROJECT exec -T web sh -c 'echo $V'; compose -p $PROJECT stop; compose -p $PROJECT start
    - cat deploy/base.yml | compose -p $PROJECT -f - up -d; cat deploy/base.yml | compose -p $PROJECT -f - ps --services
    - compose --profile '*' down --timeout 1

compose-restores-with-stopped-containers:
  compose:
    services:
      db: {<<: *idle, volumes: ["data:/data"], deploy: {placement: {constraints: [node.hostname == host1]}}}
      web: {<<: *idle, depends_on: [db]}
    volumes: {data: {}}
  steps:
    - compose up -d; compose stop; echo one >dump; compose cp dump db:/data/one; compose cp db:/data/one back; cat back
    - docker run --rm --volumes-from $(compose ps -aq db) dray-test/busybox:1 cat /data/one
    - echo two | compose run --rm --no-deps -T --entrypoint '' -v $PWD:/backup db sh -c 'cat >/data/two; cp /data/two /backup'; cat two
    - compose start db; compose exec -T db ls /data
    - compose rm -sf db >&2; docker ps -aq -f name=^$PROJECT-db | wc -l; compose up -d; compose exec -T db ls /data
    - id=$(compose run -d db sleep 5); docker inspect -f '{{.State.Running}}' $id; compose down --remove-orphans

compose-takes-deprecated-flags:
  compose: {services: {web: {init: true, command: [sleep, "9999"], build: .}}}
  files: {Dockerfile: "FROM dray-test/busybox:1\n"}
  steps:
    - compose build --parallel --force-rm --compress --progress plain -m 1g >&2; echo $?; compose build --no-rm --progress=quiet --builder default >&2
    - compose run --rm --labels a=b --volumes $PWD:/here:ro web ls /here/Dockerfile 2>&1 | tail -1
    - compose --version | cut -d' ' -f1-3; compose -v | cut -d' ' -f1-3; compose --workdir . config --services
    - compose down --volume

compose-scales-up-with-the-new-definition:
  compose: {services: {web: {<<: *idle, environment: {V: "${V:-1}"}}, other: {<<: *idle, environment: {V: "${V:-1}"}}}}
  steps:
    - compose up -d
    - {do: V=2 compose up -d --no-recreate --scale web=2, differs: {scaling-up-updates: [containers]}}
    - compose exec --index 2 web sh -c 'echo $V'; compose exec other sh -c 'echo $V'

compose-rm-frees-the-volume:
  compose: {services: {db: {<<: *idle, volumes: ["data:/data"], deploy: {placement: {constraints: [node.hostname == host1]}}}}, volumes: {data: {}}}
  steps:
    - compose up -d; compose exec -T db touch /data/old
    - compose rm -sf db >&2 && docker volume rm ${PROJECT}_data >&2 && compose up -d && compose exec -T db ls /data

compose-down-keeps-a-volume-from-before:
  compose: {services: {db: {<<: *idle, volumes: ["data:/data"], deploy: {placement: {constraints: [node.hostname == host1]}}}}, volumes: {data: {}}}
  steps:
    - docker run --rm -v ${PROJECT}_data:/data dray-test/busybox:1 touch /data/old; compose up -d
    - {do: compose down -v, differs: {kept-volume-fails-down: [exit]}}
    - docker volume rm ${PROJECT}_data >&2

compose-follows-a-rebuild-outside-the-file:
  compose: {services: {web: {init: true, command: [sleep, "9999"], image: "${PROJECT}-app", deploy: {placement: {constraints: [node.hostname == host1]}}}}}
  files: {Dockerfile: "FROM dray-test/busybox:1\nARG V\nENV V=$V\nLABEL owner=outside\n"}
  steps:
    - docker build -q --build-arg V=1 -t $PROJECT-app . >&2; compose up -d
    - docker build -q --build-arg V=2 -t $PROJECT-app . >&2; compose run --rm web sh -c 'echo $V'; compose up -d; compose exec web sh -c 'echo $V'
    - compose up -d
    - compose stop; docker build -q --build-arg V=3 -t $PROJECT-app . >&2; compose up -d; compose exec web sh -c 'echo $V'

compose-runs-the-given-files-on-this-host:
  compose:
    services:
      web: {<<: *idle, environment: {V: "${V:-1}"}}
      dump: {<<: *box, profiles: [tools], volumes: ["/var/lib/docker/${PROJECT}-out:/out"]}
  files: {prod.env: V=2}
  steps:
    - compose --env-file prod.env up -d; V=3 compose run --rm web sh -c 'echo $V'
    - id=$(compose run -d web sleep 1); echo ${#id}
    - for n in 1 2 3; do compose run --rm dump touch /out/$n; done; ls /var/lib/docker/$PROJECT-out

compose-reload-needs-the-edited-file:
  compose: {services: {web: {<<: *trapping, volumes: ["./site.conf:/site.conf:ro"]}}}
  files: {site.conf: one}
  steps:
    - compose up -d; compose kill -s HUP web
    - echo two >site.conf; compose kill -s HUP web
