run-reads-piped-input:
  quick: true
  compose: &db
    services: {db: {<<: *idle, volumes: ["data:/data"]}}
    volumes: {data: }
  steps:
    - echo rows | compose run --rm -T db sh -c 'cat >/data/restored'
    - compose up --wait
    - compose exec -T db cat /data/restored

run-separates-streams-and-returns-the-exit-code:
  quick: true
  compose: &app
    services: {app: {<<: *idle}}
  steps:
    - "compose run --rm app sh -c 'cat; printf out; echo err: one >&2; exit 7'"

run-passes-large-binary-data-without-logs:
  compose:
    services: {app: {<<: *idle, logging: {driver: none}}}
  steps:
    - head -c 30000000 /dev/urandom >in; compose run --rm -T app cat <in >out; cmp in out && rm in out

run-waits-for-a-slow-reader:
  compose: *app
  steps:
    - compose run --rm -T app head -c 900000 /dev/zero | (dd bs=1 count=1 2>/dev/null; sleep 7; cat) | wc -c

run-leaves-input-unread:
  compose: *app
  steps:
    - compose run --rm -T app sh -c 'head -n 2; sleep 1' < <(yes)
    - echo kept | (compose run --rm --interactive=false app cat; echo then; cat)

run-keeps-the-entrypoint:
  compose:
    services: {app: {<<: *box, entrypoint: [echo, entry], command: [default]}}
  steps:
    - compose run --rm -i app
    - compose run --rm -i app other --rm
    - compose run --rm --entrypoint 'echo "a  b"' app
    - compose run --rm --entrypoint '' app echo plain

run-detects-a-terminal:
  compose:
    services: {app: {<<: *idle, tty: true, stdin_open: true}}
  steps:
    - terminal compose run --rm -q app sh -c 'test -t 0 && test -t 1 && exit 5' >/dev/null
    - terminal compose run --rm -T app test -t 1 >/dev/null
    - echo piped | compose run --rm app sh -c 'cat; tty'

run-follows-the-terminal-size:
  compose: *app
  files:
    resize.py: |
      import os, pty, sys, termios
      pid, terminal = pty.fork()
      if not pid:
          termios.tcsetwinsize(0, (30, 100))
          os.execvp("bash", ["bash", "-c", 'compose run --rm app sh -c "$(cat inner.sh)"'])
      def expect(word, seen=b""):
          while word not in seen:
              seen += os.read(terminal, 1000)
      expect(b"seen 30 100")
      termios.tcsetwinsize(terminal, (40, 120))
      expect(b"seen 40 120")
      os.write(terminal, b"\x03")
      sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    inner.sh: trap 'exit 9' INT; while :; do echo seen $(stty size); sleep 0.3; done
  steps:
    - $PYTHON resize.py

run-without-a-terminal-a-volume-or-this-host:
  compose:
    services: {app: {<<: *idle, deploy: {placement: {constraints: [node.hostname != host1]}}}}
  steps:
    - {do: compose run --rm -it app true, differs: {run-tty-needs-no-terminal: [exit]}}
    - "compose run --rm -v undeclared:/a app true"
    - {do: "compose run --rm -v .:/a app true", differs: {run-path-is-on-this-host: [exit]}}

run-volume-outside-the-project:
  compose: *app
  steps:
    - compose run --rm -v ${PROJECT}-dumps:/a app touch /a/dump
    - compose down -v
    - compose run --rm -v ${PROJECT}-dumps:/a app ls /a

run-forwards-signals:
  compose: *app
  files:
    send.sh: |
      set -m
      compose run --rm -T app sh -c "trap 'echo got $1; exit 9' $1; echo ready; sleep 50 & wait" >$1 &
      eventually grep -q ready $1
      kill -$1 -- -$!
      eventually grep got $1
      wait
  steps:
    - {do: . ./send.sh INT, settle: true}
    - {do: . ./send.sh TERM, settle: true}

run-gets-a-signal-with-its-pipeline:
  compose: {services: {app: {<<: *idle, stop_grace_period: 5s}}}
  steps:
    - do: |
        set -m
        { echo half; sleep 99; } | compose run --rm -T app sh -c "trap '' INT; cat; echo whole" >log &
        eventually grep -q half log; kill -INT %1; wait; cat log
      settle: true
      differs: {run-input-is-not-cut: [stdout]}

run-of-a-bad-command-with-init:
  compose: *app
  steps:
    - compose run --rm app no-such-program
    - compose run --rm app /etc/passwd

run-of-a-bad-command-without-init:
  compose:
    services: {app: {<<: *idle, init: false}}
  steps:
    - {do: compose run --rm app no-such-program, differs: {run-start-failure-is-125: [exit]}}
    - {do: compose run --rm -d app /etc/passwd, differs: {run-start-failure-is-125: [exit]}}

run-refuses-bad-arguments:
  compose: *app
  steps:
    - compose run --rm other true
    - compose run --rm -l bare app true
    - compose run --rm -P --publish 80 app true
    - compose run --rm --env-from-file missing app true

run-starts-only-dependencies:
  compose: &stack
    services:
      app: {<<: *idle, depends_on: [db]}
      db: {<<: *idle, environment: {VERSION: "${VERSION:-1}"}}
      other: {<<: *idle}
  steps:
    - compose run --rm --no-deps app true
    - compose run --rm app true
    - compose up --wait

run-with-a-changed-dependency:
  compose: *stack
  steps:
    - compose up --wait app
    - compose run --rm app true
    - {do: VERSION=2 compose run --rm app true, differs: {run-keeps-other-deployment: [containers]}}

run-keeps-a-stopped-dependency:
  compose: *stack
  steps:
    - compose up -d --wait db; compose stop db
    - VERSION=2 compose run --rm --no-recreate app true
    - compose exec -T db sh -c 'echo $VERSION'

run-waits-for-conditions:
  compose:
    services:
      app:
        <<: *idle
        volumes: ["data:/data"]
        depends_on: {db: {condition: service_healthy}, seed: {condition: service_completed_successfully}}
      db:
        <<: *box
        command: sh -c 'sleep 2; touch /data/ready; sleep 999'
        volumes: ["data:/data"]
        healthcheck: {test: test -e /data/ready, interval: 1s, retries: 30}
      seed: {<<: *box, command: sh -c 'sleep 1; touch /data/seeded', volumes: ["data:/data"]}
    volumes: {data: }
  steps:
    - compose run --rm app ls /data && compose down >/dev/null

run-fails-with-its-dependency:
  compose:
    services:
      app: {<<: *idle, depends_on: {seed: {condition: service_completed_successfully}}}
      seed: {<<: *box, command: "false"}
  steps:
    - compose run --rm app echo ran; echo $?; compose down >/dev/null

run-fails-with-an-unhealthy-dependency:
  compose:
    services:
      app: {<<: *idle, depends_on: {db: {condition: service_healthy}}}
      db: {<<: *idle, healthcheck: {test: "false", interval: 1s, retries: 1}}
  steps:
    - compose run --rm app echo ran; echo $?; compose down >/dev/null

run-activates-a-profile:
  compose:
    services:
      app: {<<: *idle}
      tool: {<<: *box, command: echo tool, profiles: [tools]}
      sibling: {<<: *idle, profiles: [tools]}
  steps:
    - compose run --rm tool
    - compose up --wait

run-uses-the-current-file:
  compose:
    services: {app: {<<: *idle, environment: {V: "${V:-1}"}, configs: [settings]}}
    configs: {settings: {content: "version ${V:-1}"}}
  steps:
    - compose up --wait
    - V=2 compose run --rm app sh -c 'echo $V; cat /settings'
    - compose up --wait
    - compose exec -T app sh -c 'echo $V; cat /settings'

run-after-up-with-other-files:
  compose: *app
  files:
    prod.yaml: {services: {app: {environment: {STAGE: prod}}}}
    pair.yaml: {services: {db: *idle, web: {<<: *idle, depends_on: [db]}}}
  steps:
    - compose -f compose.yaml -f prod.yaml up --wait
    - compose run --rm app sh -c 'echo $STAGE'
    - compose -f pair.yaml -p $PROJECT-b up --wait --scale db=2 db
    - {do: compose -f pair.yaml -p $PROJECT-b run --rm web true, differs: {run-keeps-replicas: [containers]}}

run-builds-its-image:
  compose:
    services: {app: {build: .}}
  files:
    Dockerfile: "FROM dray-test/busybox:1\nCOPY version /\n"
    version: "one\n"
  steps:
    - compose run --rm --quiet-build app cat /version | tail -n 1
    - echo two >version; compose run --rm --build app cat /version | tail -n 1

run-uses-the-image-that-another-service-builds:
  compose:
    services:
      builder: {<<: *idle, build: ., image: "${PROJECT}-shared"}
      api: {image: "${PROJECT}-shared", deploy: {placement: {constraints: [node.hostname != host1]}}}
  files: {Dockerfile: "FROM dray-test/busybox:1\nCOPY version /\n", version: "shared\n"}
  steps:
    - compose up --wait builder
    - compose run --rm --no-deps api cat /version

run-after-a-completed-dependency:
  compose:
    services:
      app: {<<: *box, command: cat /d/log, volumes: ["data:/d"], depends_on: {seed: {condition: service_completed_successfully}}}
      seed: {<<: *box, command: sh -c 'echo seed >> /d/log', volumes: ["data:/d"]}
    volumes: {data: }
  steps:
    - {do: compose run --rm app, differs: {job-container-is-removed: [containers]}}
    - {do: compose run --rm app, differs: {job-container-is-removed: [containers]}}

run-of-a-service-with-labels-and-a-health-check:
  compose:
    services: {app: {<<: *idle, labels: {of: "${PROJECT}"}, healthcheck: {test: "true"}}}
  steps:
    - compose run --rm -d -l run=$PROJECT -v .:/here app >/dev/null
    - {do: "docker ps -q -f label=of=$PROJECT | wc -l", differs: {run-is-no-replica: [stdout]}}
    - {do: "docker ps -q -f label=run=$PROJECT -f health=none | wc -l", differs: {run-is-no-replica: [stdout]}}

run-pull-policy:
  compose:
    services: {app: {<<: *idle, pull_policy: always}}
  steps:
    - compose run --rm --pull never --quiet-pull app echo local

run-sets-variables-user-and-directory:
  compose:
    services: {app: {<<: *idle, environment: {A: file, B: file, E: file}}}
  files: {.env: D=dotenv, more.env: "A=more\nB='more b'\n"}
  steps:
    - C=shell compose run --rm -e A=x=y -e C -e D -e E --env-from-file more.env -u 12:34 -w /tmp app sh -c 'echo $A $B $C $D $E $(id -u) $(id -g) $PWD'

run-changes-capabilities:
  compose:
    services: {app: {<<: *idle, cap_drop: [NET_ADMIN]}}
  steps:
    - compose run --rm --cap-add NET_ADMIN --cap-drop CHOWN app grep CapEff /proc/self/status

run-mounts-local-paths:
  compose: *app
  files: {input.txt: rows}
  steps:
    - compose run --rm -v ./input.txt:/input:ro app cat /input
    - compose run --rm -v "$PWD:/here" app cp /here/input.txt /here/output.txt; cat output.txt

run-mounts-a-named-volume:
  compose: *db
  steps:
    - compose up --wait
    - compose run --rm -v data:/a -v ${PROJECT}_data:/b -v /scratch db touch /a/one /b/two /scratch/three
    - compose exec -T db ls /data

run-publishes-service-ports:
  compose: &web
    services:
      web:
        <<: *box
        command: sh -c 'echo hello >/tmp/index.html; httpd -f -h /tmp'
        ports: ["${PORT}:80"]
        networks: {default: {aliases: [site]}}
  files: &fetch
    fetch.py: |
      import http.client, sys
      connection = http.client.HTTPConnection(sys.argv[1], timeout=2)
      connection.request("GET", "/")
      print(connection.getresponse().read())
  steps:
    - compose run --rm -d --service-ports web >/dev/null
    - eventually $PYTHON fetch.py $NODE:$PORT

run-publishes-another-port:
  compose: *web
  files: *fetch
  steps:
    - compose up --wait
    - compose run --rm -P web true
    - compose run --rm -d -p $((PORT + 1)):80 web >/dev/null
    - eventually $PYTHON fetch.py $NODE:$((PORT + 1))

run-uses-aliases:
  compose: *web
  steps:
    - compose run --rm -d --use-aliases --name $PROJECT-one web >/dev/null
    - compose run --rm web sh -c "sleep 1; for name in web site $PROJECT-one; do wget -qO- http://\$name; done"

run-labels-its-container:
  compose: *app
  steps:
    - compose run --rm -d -l purpose=$PROJECT -v .:/here app >/dev/null
    - docker ps -q --filter label=purpose=$PROJECT | wc -l
    - compose down --remove-orphans

run-removes-orphans:
  compose:
    services: {app: {<<: *idle}, old: {<<: *idle}}
  files:
    next.yaml: *app
  steps:
    - compose up --wait
    - cp next.yaml compose.yaml; compose run --rm app true
    - {do: compose run --rm --remove-orphans app true, settle: true}

run-is-one-container-without-restarts:
  compose:
    services: {app: {<<: *box, command: sh -c 'echo once; exit 3', restart: always, deploy: {replicas: 2}}}
  steps:
    - compose run app

run-executes-post-start-hooks:
  compose:
    services: {app: {<<: *idle, post_start: [{command: touch /tmp/hooked}]}}
  steps:
    - compose run --rm app timeout 20 sh -c 'until ls /tmp/hooked; do sleep 0.2; done; sleep 1'

run-twice-in-a-pipe:
  compose: *app
  steps:
    - compose up --wait
    - compose run --rm -T app echo rows | compose run --rm -T app tr a-z A-Z

run-ends-when-its-reader-does:
  compose: *app
  steps:
    - {do: "timeout 60 compose run --rm -T app seq 3000000 | head -n2; test ${PIPESTATUS[0]} != 124", settle: true}

run-ends-before-its-input:
  compose: *app
  steps:
    - "{ yes || :; } | compose run --rm -T app head -n2"

run-fails-when-its-output-cannot-be-written:
  compose: *app
  steps:
    - {do: "! compose run --rm -T app seq 100000 >/dev/full", settle: true}

run-passes-arguments-that-look-like-flags:
  compose: *app
  steps:
    - compose run --rm app printf '[%s]' -d --rm '' 'a b' -- '$HOME' --help

run-reads-a-here-document-and-an-empty-file:
  compose: *app
  steps:
    - |
      compose run --rm -T app sh <<'END'
      echo one; exit 4
      END
    - ": >empty; compose run --rm -T app wc -c <empty"

runs-of-one-service-side-by-side:
  compose: *app
  steps:
    - compose run --rm app true  # Compose's runs race to create the network
    - for n in 1 2 3; do compose run --rm -T app echo $n >out$n & done; wait; cat out?
