# exec, cp, logs, ps, ls, port, events, images, top, version, and the flags before the command.

x-one: &one {services: {web: *idle}}
x-two: &two {services: {web: {<<: *idle, scale: 2}}}

exec-passes-streams-and-exit-code:
  quick: true
  compose: *one
  steps:
    - compose up --wait
    - echo rows | compose exec -T web sh -c 'cat; echo err:oops >&2; exit 7'
    - echo unread | { compose exec --interactive=false web cat; cat; }

exec-sets-user-directory-and-variables:
  compose: {services: {web: {<<: *idle, environment: {A: file}}}}
  files: {.env: C=dotenv}
  steps:
    - compose up --wait
    - B=shell compose exec -u 12:34 -w /tmp -e A=x=y -e B -e C -e D web sh -c 'id; pwd; echo $A $B $C ${D-unset}'
    - compose exec --privileged web grep CapEff /proc/self/status | grep -c a80425fb

exec-allocates-a-terminal-only-on-one:
  compose: *one
  steps:
    - compose up --wait
    - terminal compose exec web test -t 1 >/dev/null
    - terminal compose exec -T web test -t 1
    - compose exec -it web test -t 1

exec-detached-runs-on:
  compose: *one
  steps:
    - compose up --wait
    - compose exec -d web sh -c 'until test -e /go; do sleep 0.1; done; seq 500000 && touch /done'
    - compose exec web touch /go; eventually compose exec web test -e /done
    - compose exec -d web missing

exec-fails-without-a-container-or-program:
  compose: *one
  steps:
    - compose exec web true
    - compose up --wait
    - compose exec web missing >/dev/null
    - compose exec --index 2 web true
    - compose exec other true

exec-follows-a-detached-up:
  compose: {services: {web: {<<: *idle, environment: [RELEASE]}}}
  steps:
    - RELEASE=1 compose up -d >&2 && compose exec web sh -c 'echo $RELEASE'
    - {do: "RELEASE=2 compose up -d >&2 && compose exec web sh -c 'echo $RELEASE'", settle: true}

exec-waits-for-dependencies:
  compose:
    services:
      db: {<<: *idle, healthcheck: {test: sleep 2, interval: 1s}}
      web: {<<: *idle, depends_on: {db: {condition: service_healthy}}}
  steps:
    - compose up -d >&2 && compose exec web echo there

cp-reaches-all-replicas-or-one:
  compose: *two
  files: {a: all, b: second}
  steps:
    - compose up -d >&2 && compose cp a web:/word
    - compose exec --index 2 web cat /word
    - compose cp --index 2 b web:/word && compose exec --index 2 web cat /word
    - compose cp --index 1 web:/word back && cat back

cp-follows-the-path-rules:
  compose: *one
  files: {tree/a: a}
  steps:
    - compose up --wait
    - ln -s a tree/inner; ln -s tree link; compose cp -L link web:new && compose cp tree/. web:/new/flat
    - compose cp web:new back && find back -printf '%p %y\n' | sort
    - compose cp web:/missing .

cp-keeps-modes-and-owners:
  compose: *one
  files: {a: a}
  steps:
    - compose up --wait
    - chown 12:34 a; chmod 750 a; compose cp a web:/plain && compose cp -a a web:/archived
    - compose exec web stat -c '%u:%g %a' /plain /archived
    - compose cp web:/archived back && stat -c '%u:%g %a' back

cp-streams-tar-archives:
  compose: *one
  files: {a: packed}
  steps:
    - compose up --wait
    - tar c a | compose cp - web:/tmp
    - compose cp web:/tmp/a - | tar xO

cp-reads-an-exited-container:
  compose: {services: {tests: {<<: *box, command: [sh, -c, "echo failed >/report; exit 1"]}}}
  steps:
    - compose up -d >&2 && eventually sh -c 'compose ps -q --status exited | grep -q .'
    - compose cp tests:/report . && cat report

logs-show-all-lines-or-a-part:
  compose: {services: {web: {<<: *box, command: [sh, -c, "seq 300; exec sleep 9999"]}}}
  steps:
    - compose up --wait
    - compose logs --no-log-prefix | wc -l
    - compose logs --no-log-prefix --tail 2 --since 1h web
    - compose logs --until 1h
    - compose logs --no-log-prefix -t -n 1 | sed -E 's/^[0-9-]+T[0-9:.]+Z/TIME/'

logs-follow-ends-with-the-container:
  compose: {services: {job: {<<: *box, command: [sh, -c, "echo line 1; sleep 8; echo line 2 >&2"]}}}
  steps:
    - compose up -d >&2 && compose logs -f --no-log-prefix job | grep line

logs-of-one-replica-and-colours:
  compose: {services: {web: {<<: *box, scale: 2, command: [sh, -c, "echo hello; exec sleep 9999"]}}}
  steps:
    - compose up --wait
    - compose logs --index 2 --no-log-prefix web
    - compose --ansi always logs | grep -c $'\e'
    - COMPOSE_ANSI=always compose logs --no-color | grep -c $'\e'

logs-omit-detached-services-and-inactive-profiles:
  compose:
    services:
      web: {<<: *box, command: [sh, -c, "echo web; exec sleep 9999"]}
      noisy: {<<: *box, attach: false, command: [sh, -c, "echo noisy; exec sleep 9999"]}
      debug: {<<: *box, profiles: [debug], command: [sh, -c, "echo debug; exec sleep 9999"]}
  steps:
    - compose --profile debug up --wait
    - compose logs --no-log-prefix
    - compose --profile debug logs --no-log-prefix | sort
    - compose logs --no-log-prefix noisy debug | sort

logs-after-a-replacement:
  compose: {services: {web: {<<: *box, command: [sh, -c, "echo ${RELEASE:-1}; exec sleep 9999"]}}}
  steps:
    - compose up --wait
    - RELEASE=2 compose up --wait
    - {do: compose logs --no-log-prefix, differs: {logs-outlive-containers: [stdout]}}
    - do: timeout 25 compose -p $PROJECT logs -f >lines & eventually grep -q . lines; compose scale web=0 >&2; wait $!
      differs: {logs-outlast-a-stop: [exit]}

ps-filters-by-state:
  compose: {services: {web: *idle, once: {<<: *box, command: ["true"]}}}
  steps:
    - compose up -d >&2 && eventually sh -c 'compose ps -q --status exited | grep -q .' && compose exec web true
    - compose ps --services; compose ps -a --services
    - compose ps --services --status exited; compose ps --services --filter status=running
    - compose ps -q | wc -c; compose ps -aq | wc -l

ps-and-logs-before-the-first-up:
  compose: *one
  steps:
    - compose ps -q
    - compose ps -q web
    - compose logs
    - compose ps -q other
    - compose logs other

ps-lists-orphans-but-no-undeployed-service:
  compose: *one
  files: {next.yaml: {services: {api: *idle}}}
  steps:
    - compose up --wait
    - compose -f next.yaml ps --services
    - compose -f next.yaml ps -q api
    - cd / && COMPOSE_PROJECT_NAME=$PROJECT compose ps --services

ls-names-projects:
  compose: *one
  steps:
    - compose up --wait
    - compose ls -q --filter "name=^$PROJECT$" | wc -l
    - compose down
    - compose ls -a --format json --filter "name=^$PROJECT$"

port-follows-a-detached-up:
  compose: {services: {web: {<<: *idle, ports: ["${PORT}:80", "53/udp"]}}}
  steps:
    - compose up -d >&2 && test "$(compose port web 80)" = "0.0.0.0:$PORT"
    - compose port --index 1 --protocol udp web 53 | sed -E 's/:[0-9]+$/:N/'
    - compose port web 81
    - compose port --index 2 web 80

listings-describe-the-cluster:
  compose: *one
  steps:
    - compose up --wait
    - {do: compose top | grep -c sleep, differs: {listings-describe-the-cluster: [exit, stdout]}}
    - {do: compose images --format table | grep -c NODES, differs: {listings-describe-the-cluster: [exit, stdout]}}
    - {do: compose ps --format json | grep -c '"Service"', differs: {listings-describe-the-cluster: [exit, stdout]}}
    - {do: timeout 10 compose events --since 1m >/dev/null, differs: {events-end: [exit]}}
    - timeout 10 compose events --since 2m --until 1m >/dev/null
    - do: "echo 'services: {a: {image: a, ports: [\"80:80\"]}}' | compose -f - config"
      differs: {config-orders-keys-differently: [stdout]}

progress-can-be-plain-or-quiet:
  compose: *one
  steps:
    - terminal compose --ansi never up --wait | grep -c $'\e'
    - terminal compose --progress plain up --wait | grep -c $'\e'
    - COMPOSE_PROGRESS=quiet compose down 2>&1 >/dev/null

version-for-scripts:
  compose: *one
  steps:
    - compose version --short | wc -w
    - compose version -f json | $PYTHON -m json.tool >/dev/null

exec-passes-large-binary-data:
  compose: *one
  steps:
    - compose up --wait
    - head -c 8000000 /dev/urandom >data; compose exec -T web cat <data | cmp - data

exec-reports-a-signal-and-a-stop:
  compose: *one
  steps:
    - compose up --wait
    - compose exec -T web sh -c 'kill -9 $$'
    - compose exec -T web sh -c 'echo in; sleep 9999' >log & eventually grep -q in log; compose down >&2; ! wait $!

logs-keep-long-and-unfinished-lines:
  compose: {services: {web: {<<: *box, command: [sh, -c, "printf '%070000d\\n\\nlast\\n' 7; exec sleep 9999"]}}}
  steps:
    - compose up --wait
    - eventually sh -c 'compose logs web | grep -q last'
    - compose logs --no-log-prefix web | awk '{print length}'
