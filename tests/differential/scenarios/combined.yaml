# Commands in combination with profiles, dependencies, orphans, several files and earlier commands.

x-anchors:
  - &one {services: {web: *idle}}
  - &talks {<<: *box, command: [sh, -c, "echo $$WORD; exec sleep 9999"]}
  - &stored {<<: *idle, volumes: ["data:/data"]}
  - &profiled {services: {web: *idle, debug: {<<: *idle, profiles: [debug]}}}

one-off-beside-its-service:
  compose: {services: {web: {<<: *talks, environment: {WORD: service}}}}
  steps:
    - compose up --wait
    - compose run -d -e WORD=one-off web >/dev/null
    - compose logs --no-log-prefix; compose logs --no-log-prefix web
    - compose ps -q | wc -l; compose ps -q web | wc -l; compose ps -aq | wc -l
    - compose exec web sh -c 'echo $WORD'
    - compose up --wait --force-recreate
    - compose down --remove-orphans

one-off-without-its-service:
  compose: *one
  steps:
    - compose run -d -e WORD=one-off web >/dev/null
    - compose exec web sh -c 'echo $WORD'
    - compose exec --index 1 web true
    - compose ps --services | xargs

finished-one-off-leaves-no-logs:
  quick: true
  compose: {services: {web: {<<: *talks, environment: {WORD: service}}}}
  steps:
    - compose up --wait
    - compose run --rm web echo one-off
    - compose logs --no-log-prefix; compose logs --no-log-prefix web

one-off-does-not-end-a-wait:
  compose: {services: {web: {<<: *box, command: [sh, -c, "until test -e /go; do sleep 0.2; done; exit 6"]}}}
  steps:
    - compose up --wait
    - compose wait web >/dev/null & compose run --rm web sh -c 'exit 5'; compose exec -d web touch /go; wait $!

named-service-needs-no-profile:
  compose: *profiled
  files: {a: copied}
  steps:
    - compose up --wait debug
    - compose cp a debug:/a && compose exec debug cat /a && compose ps --services
    - compose scale debug=2
    - compose down debug

profile-and-name-from-an-env-file:
  compose: *profiled
  files: {ci.env: "COMPOSE_PROFILES=debug\nCOMPOSE_PROJECT_NAME=${PROJECT}-ci\n"}
  steps:
    - compose --env-file ci.env up --wait
    - compose --env-file ci.env ps --services; compose ps -q
    - compose --env-file ci.env exec debug true
    - compose --env-file ci.env down

missing-env-file-of-an-unused-service:
  compose: {services: {web: *idle, other: {<<: *idle, env_file: missing.env}}}
  steps:
    - compose up --wait web
    - compose ps --services && compose logs && compose exec web echo there
    - compose run --rm web echo ran
    - compose up --wait
    - compose down

raw-and-optional-env-files-in-a-run:
  quick: true
  compose:
    services: {web: {<<: *idle, env_file: [{path: raw.env, format: raw}, {path: missing.env, required: false}]}}
  files: {raw.env: "V_A='$x' # kept\nV_B=file\n"}
  steps:
    - compose run --rm -e V_B=flag web env | grep ^V_ | sort

changed-env-file-replaces-its-readers:
  compose: {services: {web: {<<: *idle, env_file: web.env}, db: *idle}}
  files: {web.env: "A=1\n"}
  steps:
    - compose up --wait
    - echo '# comment' >>web.env; compose up --wait >&2
    - echo A=2 >web.env; compose up --wait >&2 && compose exec web sh -c 'echo $A'

included-service-with-secrets:
  compose: {include: [{path: db/compose.yaml, env_file: db/db.env}], services: {web: {<<: *idle, depends_on: [db]}}}
  files:
    db/compose.yaml:
      services: {db: {<<: *talks, environment: {WORD: included}, secrets: [token, key]}}
      secrets: {token: {environment: TOKEN}, key: {file: key.txt}}
    db/db.env: TOKEN=variable
    db/key.txt: file
  steps:
    - compose ps -q db
    - compose run --rm web true
    - compose exec db cat /run/secrets/token /run/secrets/key; compose logs --no-log-prefix
    - compose down db

logs-with-inherited-profiles:
  compose:
    include: [tools.yaml]
    services:
      web: {<<: *talks, environment: {WORD: web}}
      child: {extends: {file: tools.yaml, service: tool}, environment: {WORD: child}}
  files: {tools.yaml: {services: {tool: {<<: *talks, profiles: [tools], environment: {WORD: tool}}}}}
  steps:
    - compose --profile tools up --wait
    - compose logs --no-log-prefix | sort

logs-with-an-orphan:
  compose: {services: {web: {<<: *talks, environment: {WORD: web}}}}
  files: {more.yaml: {services: {extra: {<<: *talks, environment: {WORD: extra}}}}}
  steps:
    - compose -f compose.yaml -f more.yaml up --wait
    - compose logs --no-log-prefix | sort
    - compose -p $PROJECT logs --no-log-prefix | sort
    - compose scale web=2

two-files-deploy-one-project:
  files: {a.yaml: {services: {a: *idle}}, b.yaml: {services: {b: *idle}}}
  steps:
    - compose -f a.yaml up --wait
    - compose -f b.yaml up --wait
    - compose -f b.yaml exec b ping -c1 -W5 a >/dev/null
    - compose -f a.yaml -f b.yaml up --wait
    - COMPOSE_FILE=a.yaml:b.yaml compose down

one-file-deploys-two-projects:
  compose: {services: {db: *stored}, volumes: {data: }}
  steps:
    - compose run --rm db sh -c 'echo first >/data/rows'
    - compose -p $PROJECT-b up --wait
    - compose -p $PROJECT-b exec db ls /data
    - compose -p $PROJECT-b down -v

renamed-service-takes-over-its-volume:
  compose: {services: {db: *stored}, volumes: {data: }}
  steps:
    - compose up --wait
    - compose exec db sh -c 'echo kept >/data/rows'; sed -i 's/ db:/ postgres:/' compose.yaml
    - compose up --wait --remove-orphans
    - compose exec postgres cat /data/rows

volume-is-switched-and-back:
  compose: {services: {db: {<<: *idle, volumes: ["${VOLUME:-one}:/data"]}}, volumes: {one: , two: }}
  steps:
    - compose up --wait >&2 && compose exec db touch /data/first
    - VOLUME=two compose up --wait >&2 && compose exec db ls /data
    - compose up --wait >&2 && compose exec db ls /data

service-joins-and-leaves-a-network:
  compose:
    services: {web: {<<: *idle, networks: [front]}, db: {<<: *idle, networks: [back]}}
    networks: {front: , back: }
  files: {join.yaml: {services: {web: {networks: [back]}}}}
  steps:
    - compose -f compose.yaml -f join.yaml up --wait
    - compose exec web ping -c1 -W5 db >/dev/null
    - compose -p $PROJECT up --wait
    - compose exec web ping -c1 -W2 db >/dev/null

unused-external-resources-need-not-exist:
  compose:
    services: {web: *idle, other: {<<: *stored, networks: [outside]}}
    networks: {outside: {external: true, name: "${PROJECT}-missing"}}
    volumes: {data: {external: true, name: "${PROJECT}-missing"}}
  steps:
    - compose run --rm web true
    - compose up --wait web

run-with-the-dns-settings-of-the-host:
  host_resolv_conf: &corporate "nameserver $NAMESERVER\nsearch corp.test\noptions ndots:2 edns0\n"
  compose: *one
  steps:
    - compose run --rm web sh -c 'nslookup -type=a wiki.corp.test. | grep -A1 ^Name; grep ^search /etc/resolv.conf | grep -o corp.test'

what-a-container-sees-of-the-cluster:
  host_resolv_conf: *corporate
  compose:
    services:
      db:
        <<: *idle
        environment: {FILTER: com.docker.compose.service}
        deploy: {placement: {constraints: [node.hostname == host1]}}
  steps:
    - compose up --wait
    - &zone {do: compose run --rm db grep ^search /etc/resolv.conf, differs: {names-are-in-a-cluster-zone: [stdout]}}
    # The host's search domain has every name.
    - {<<: *zone, do: "compose run --rm db sh -c 'nslookup -type=a db | grep ^Name | sort -u'"}
    - {<<: *zone, do: "compose exec db sh -c 'nslookup $(hostname -i)' | sed -n 's/.*name = //p'"}
    - {do: "compose exec db hostname | grep -c db", differs: {hostname-is-the-replica: [exit, stdout]}}
    - {do: compose exec db sh -c 'echo $DRAY_SERVICE', differs: {containers-have-dray-variables: [stdout]}}
    - {do: docker ps -qf label=com.docker.compose.project=$PROJECT | wc -l, differs: {no-compose-labels: [stdout]}}

run-shares-the-volumes-and-network-of-a-service:
  compose:
    services:
      db: {<<: *stored, command: [httpd, -f, -p, "127.0.0.1:80", -h, /data]}
      tool: {<<: *box, profiles: [tools], volumes_from: [db], network_mode: "service:db"}
    volumes: {data: }
  steps:
    - compose run --rm tool sh -c 'echo shared >/data/rows; wget -qO- http://127.0.0.1/rows'

recreation-without-the-service-whose-volumes-it-has:
  compose: {services: {db: *stored, web: {<<: *idle, volumes_from: [db]}}, volumes: {data: }}
  steps:
    - compose up --wait
    - compose up --wait --force-recreate --no-deps web
    - compose exec web touch /data/rows

dependency-without-replicas:
  compose: {services: {db: {<<: *idle, scale: 0}, web: {<<: *idle, depends_on: [db]}}}
  steps:
    - compose up --wait
    - compose run --rm db echo ran
    - compose ps -a --services

scale-does-not-read-the-file:
  compose:
    services:
      db: {<<: *idle, container_name: "${PROJECT}-db"}
      web: {<<: *idle, environment: [RELEASE], depends_on: [db]}
  steps:
    - compose scale web=1
    - compose up --wait
    - {do: RELEASE=2 compose scale web=2, differs: {scale-spares-running-services: [containers]}}
    - compose run --rm db true
    - {do: compose scale db=2, differs: {container-name-is-shared: [exit, containers]}}

start-leaves-a-service-at-zero:
  compose: {services: {web: *idle, worker: {<<: *idle, ports: ["${PORT}:80"]}}}
  steps:
    - compose up --wait
    - compose scale worker=0
    - compose port worker 80
    - compose start

pre-start-runs-once-for-all-replicas:
  compose:
    services: {web: {<<: *stored, pre_start: [{command: [sh, -c, "echo ran >>/data/log"]}]}}
    volumes: {data: }
  steps:
    - compose up --wait
    - compose up --wait --scale web=2
    - compose ps -a --services

pre-start-has-volumes-of-its-own:
  compose:
    services:
      web:
        <<: *idle
        volumes: ["data:/data:ro"]
        pre_start: [{command: [cp, /seed/rows, /data], volumes: ["data:/data", "./seed:/seed:ro"]}]
    volumes: {data: }
  files: {seed/rows: seeded}
  steps:
    - compose up -d --wait
    - compose exec -T web sh -c 'cat /data/rows; ls /seed || touch /data/x'

service-name-is-withheld-from-a-network:
  compose:
    services:
      db: {<<: *idle, networks: {default: , shared: {use_service_name_alias: false, aliases: [store]}}}
      near: *idle
      far: {<<: *idle, networks: [shared]}
    networks: {shared: }
  steps:
    - compose up -d --wait
    - compose exec -T near ping -c1 db >/dev/null; echo $?
    - for name in store db; do compose exec -T far ping -c1 $name >/dev/null; echo $?; done

umask-needs-a-current-engine:
  compose: {services: {web: {<<: *idle, umask: "${MASK:-027}"}}}
  steps:
    - compose config --format json | grep -o 'umask.*[0-9]'
    - {do: "compose run --rm web true || echo refused", ignore: [containers]}

cp-reaches-an-exited-replica:
  compose: {services: {web: {<<: *box, scale: 2, command: [sh, -c, "until test -e /go; do sleep 0.2; done"]}}}
  files: {a: copied}
  steps:
    - compose up --wait
    - compose exec -d --index 2 web touch /go; eventually sh -c 'compose ps -q --status exited | grep -q .'
    - compose cp a web:/a
    - compose cp --index 2 web:/a - | tar xO

cp-to-a-service-with-a-user:
  compose: {services: {web: {<<: *idle, user: nobody}}}
  files: {a: a}
  steps:
    - compose up --wait
    - chown 12:34 a; compose cp a web:/plain && compose cp -a a web:/archived
    - compose exec web stat -c %u:%g /plain /archived
    - compose cp -a web:/plain back && stat -c %u:%g back

config-resolves-env-files-and-drops-unused-resources:
  compose:
    name: shop
    services: {web: {image: web, env_file: web.env, label_file: web.env, environment: {B: own}}}
    volumes: {spare: }
    networks: {spare: }
    configs: {spare: {content: text}}
  files: {web.env: "A=file\nB=file\n"}
  steps:
    - compose config --format json | $PYTHON -m json.tool --sort-keys --compact
    - compose --all-resources config | grep -c spare

# --- other subjects of Compose's end-to-end tests ---

ipc-and-processes-are-shared-with-a-service:
  compose: {services: {db: {<<: *idle, ipc: shareable}, tool: {<<: *box, ipc: "service:db", pid: "service:db"}}}
  steps:
    - compose run --rm tool sh -c 'echo shared >/dev/shm/a; pidof sleep | wc -w'
    - compose exec db cat /dev/shm/a

faults-of-compose:
  compose: {services: {web: {<<: *idle, mac_address: "02:00:00:12:34:56", expose: [90-92]}}}
  steps:
    - compose up --wait
    - {do: "compose exec web grep -q 12:34:56 /sys/class/net/eth0/address", differs: {faults-are-not-copied: [exit]}}
    - {do: compose port web 91, differs: {faults-are-not-copied: [exit, stdout]}}

port-ranges-are-exposed-and-published:
  compose: {services: {web: {<<: *idle, expose: [90-92], ports: ["${PORT}-${LAST}:80-81"]}}}
  steps:
    - echo LAST=$((PORT + 1)) >.env; compose up --wait >&2
    - test "$(compose port web 81)" = 0.0.0.0:$((PORT + 1))

logging-driver-is-changed:
  compose: {services: {web: {<<: *talks, environment: {WORD: hello}, logging: {driver: "${DRIVER:-none}"}}}}
  steps:
    - compose up --wait
    - compose logs --no-log-prefix
    - DRIVER=local compose up --wait
    - compose logs --no-log-prefix

run-with-a-dependency-in-an-inactive-profile:
  compose:
    services:
      cache: {<<: *idle, profiles: [cache]}
      web: {<<: *idle, depends_on: {cache: {condition: service_started, required: false}}}
  steps: [compose run --rm web true, compose --profile cache run --rm web true]

run-starts-a-linked-service:
  compose: {services: {db: *idle, web: {<<: *idle, links: ["db:database"]}}}
  steps:
    - compose run --rm web nslookup -type=a database. | grep -c ^Name

run-gets-a-new-secret-before-the-service:
  compose: {services: {web: {<<: *idle, secrets: [token]}}, secrets: {token: {environment: TOKEN}}}
  files: {.env: TOKEN=first}
  steps:
    - compose up --wait
    - TOKEN=second compose run --rm web cat /run/secrets/token
    - compose exec web cat /run/secrets/token
    - compose up --wait

pre-start-steps-run-in-order-and-again:
  compose:
    services:
      web:
        <<: *stored
        environment: [RELEASE]
        pre_start: [{command: [sh, -c, "echo a$$RELEASE >>/data/log"]}, {command: [sh, -c, "echo b >>/data/log"]}]
    volumes: {data: }
  steps: [compose up --wait, RELEASE=2 compose up --wait]

volume-is-bound-to-a-directory:
  compose:
    services: {db: {<<: *stored, deploy: {placement: {constraints: [node.hostname == host1]}}}}
    volumes: {data: {driver_opts: {type: none, o: bind, device: "${PWD}/data"}}}
  files: {data/rows: kept}
  steps:
    - compose run --rm db cat /data/rows
    - compose down -v
    - cat data/rows

commands-from-a-subdirectory:
  compose: *one
  files: {src/a: below}
  steps:
    - cd src && compose up --wait >&2 && compose cp a web:/a && compose exec web cat /a
    - cd src && compose down >&2

named-project-behind-a-link:
  files:
    releases/1/compose.yaml: {name: "${PROJECT}", services: {web: {<<: *idle, env_file: web.env}}}
    releases/1/web.env: A=1
  steps:
    - ln -s releases/1 current; cd current && compose up --wait >&2
    - cp -r releases/1 releases/2; ln -sfn releases/2 current; cd current && compose up --wait >&2
    - compose --project-directory current exec web sh -c 'echo $A'

link-in-a-flag-names-the-project:
  files: {real/compose.yaml: *one}
  steps:
    - ln -s real link; compose -f link/compose.yaml config | grep ^name
    - compose --project-directory link config | grep ^name

printed-config-deploys-the-same-containers:
  compose: {services: {web: {<<: *stored, env_file: web.env}}, volumes: {data: , spare: }}
  files: {web.env: "PRICE='$5'"}
  steps:
    - compose up --wait
    - compose config -o compose.yaml && rm web.env
    - compose up --wait

service-moves-to-an-included-file:
  compose: *one
  steps:
    - compose up --wait
    - "mv compose.yaml web.yaml; echo 'include: [web.yaml]' >compose.yaml"
    - compose up --wait --remove-orphans

logs-follow-a-new-replica:
  compose: {services: {web: {<<: *box, command: [sh, -c, "echo hello; while sleep 1; do echo on $$HOSTNAME; done"]}}}
  steps:
    - compose up --wait
    - |
      compose logs -f --no-log-prefix >lines & trap "kill $!" EXIT
      eventually grep -q hello lines && compose scale web=2 >&2 && eventually sh -c 'test $(grep ^on lines | sort -u | wc -l) = 2'
    # Compose reads from the start time that the engine records, which races with the first line.
    - {do: grep -c hello lines, ignore: [stdout]}

orphan-is-reached-by-the-project-name:
  compose: *one
  files: {old.yaml: {services: {old: *idle}}}
  steps:
    - compose -f old.yaml up --wait
    - compose -p $PROJECT exec old echo there
    - compose -p $PROJECT down old

two-services-with-one-container-name:
  compose: {services: {a: &named {<<: *idle, container_name: "${PROJECT}-x"}, b: {<<: *named, profiles: [b]}}}
  steps: [compose --profile b up --wait, compose up --wait]
