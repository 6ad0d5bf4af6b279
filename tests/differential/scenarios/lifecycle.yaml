# Takes 3 s to exit after SIGTERM, and then leaves a file.
x-slow: &slow
  <<: *box
  command: [sh, -c, "trap 'sleep 3; echo clean >>/data/exit; exit' TERM; echo >/data/started; sleep 9999 & wait"]
  volumes: ["data:/data"]
x-stored: &stored {<<: *idle, volumes: ["data:/data"]}

# --- hooks ---

hooks-take-user-directory-and-variables:
  quick: true
  compose:
    services:
      app:
        <<: *stored
        post_start:
          - command: chmod 777 /data
          - &hook {command: [sh, -c, "echo $$(id -u) $$PWD $$WORD >/data/$$WORD"], user: "7", working_dir: /bin, environment: {WORD: hello}}
        pre_stop: [{<<: *hook, user: "8", environment: [WORD=bye]}]
    volumes: {data: }
  steps: [compose up --wait, compose down]

failed-hooks-fail-the-command:
  compose:
    services:
      app: {<<: *idle, pre_stop: [{command: [sh, -c, "printf 'flush %s' refused; exit 3"]}]}
      late: {<<: *idle, profiles: [late], post_start: [{command: "false"}]}
  steps:
    - compose up --wait
    - {do: compose down, stderr: flush refused, differs: {failed-hook-stops-the-container: [containers]}}
    - {do: compose up --wait late, differs: {failed-hook-stops-the-container: [containers]}}

failed-pre-stop-in-a-recreation:
  compose:
    services:
      app: {<<: *idle, environment: ["V=${V:-1}"], pre_stop: [{command: "false"}]}
  steps: [compose up --wait, V=2 compose up --wait]

pre-stop-leaves-the-whole-grace-period:
  compose:
    services: {app: {<<: *slow, stop_grace_period: 6s, pre_stop: [{command: sleep 4}]}}
    volumes: {data: }
  steps: [compose up --wait, compose down]

pre-stop-runs-with-a-zero-timeout:
  compose:
    services: {app: {<<: *slow, pre_stop: [{command: touch /data/hook}]}}
    volumes: {data: }
  steps: [compose up --wait, compose down -t 0]

pre-stop-still-reaches-its-dependency:
  compose:
    services:
      db: {<<: *box, command: [sh, -c, "mkdir /w; echo saved >/w/index.html; exec httpd -f -h /w"]}
      app: {<<: *stored, depends_on: [db], pre_stop: [{command: [sh, -c, "sleep 2; wget -qO /data/reply http://db"]}]}
    volumes: {data: }
  steps: [compose up --wait, compose down]

# --- down ---

down-stops-dependents-first:
  compose:
    services:
      db: {<<: *idle}
      api: {<<: *idle, depends_on: [db]}
      app: {<<: *slow, depends_on: [api]}
    volumes: {data: }
  steps: [compose up --wait, {do: compose down, order: true}]

down-sends-the-stop-signal:
  compose:
    services:
      app: {<<: *slow, stop_signal: SIGUSR1, command: [sh, -c, "trap 'echo usr1 >/data/signal; exit' USR1; sleep 9999 & wait"]}
    volumes: {data: }
  steps: [compose up --wait, compose down]

down-kills-after-the-grace-period:
  compose: &hurried
    services: {app: {<<: *slow, stop_grace_period: 1s, environment: ["V=${V:-1}"]}}
    volumes: {data: }
  steps: [compose up --wait, compose down]

down-t-extends-the-grace-period:
  compose: *hurried
  steps: [compose up --wait, compose down -t 20]

up-t-extends-the-grace-period:
  compose: *hurried
  steps: [compose up --wait, V=2 compose up --wait -t 20]

down-timeout-is-not-the-grace-period:
  compose: *hurried
  steps:
    - compose up --wait
    - {do: compose down --timeout 60, differs: {timeout-limits-the-wait: [volumes]}}

commands-before-the-first-up:
  quick: true
  compose: &database
    services: {db: {<<: *stored}}
    volumes: {data: }
  steps: [compose down, compose down -v --remove-orphans, compose down db, compose stop, compose restart db, compose start]

commands-refuse-an-unknown-service:
  compose: *database
  steps: [compose up --wait, compose down typo, compose stop typo, compose start typo, compose restart typo, compose scale typo=2]

down-v-after-down-removes-the-data:
  compose: *database
  steps:
    - compose up --wait
    - compose exec db touch /data/old
    - compose down
    - compose down -v
    - compose up --wait
    - compose exec db ls /data

down-v-keeps-an-external-volume:
  compose: *database
  files:
    user.yaml:
      services: {reader: {<<: *stored}}
      volumes: {data: {external: true, name: "${PROJECT}_data"}}
  steps:
    - compose up --wait
    - compose exec db touch /data/rows
    - compose -p $PROJECT-user -f user.yaml up --wait
    - compose down
    - compose -p $PROJECT-user -f user.yaml down -v

down-of-one-service:
  compose: &pair
    services: {db: {<<: *idle}, web: {<<: *idle, depends_on: [db]}}
  steps: [compose up --wait, compose down web, compose down web]

down-v-of-one-service:
  compose: {services: {db: {<<: *idle, volumes: ["data:/data"]}, web: *idle}, volumes: {data: }}
  steps:
    - compose up --wait >&2 && compose exec db touch /data/rows
    - compose down -v db

down-of-a-dependency:
  compose: *pair
  steps: [compose up --wait, compose down db]

down-with-the-profile:
  compose: &profiled
    services: {web: {<<: *idle}, tool: {<<: *stored, profiles: [tools]}}
    volumes: {data: }
  steps: [compose --profile tools up --wait, compose exec tool touch /data/rows, compose --profile tools down -v]

down-by-name-includes-every-profile:
  compose: *profiled
  steps: [compose --profile tools up --wait, compose -p $PROJECT down]

down-without-the-profile:
  compose:
    services: {web: *idle, tool: {<<: *idle, profiles: [tools], volumes: ["data:/data", /anonymous]}}
    volumes: {data: }
  steps:
    - compose --profile tools up --wait
    - compose exec tool touch /data/rows /anonymous/rows
    - compose down -v
    - compose --profile tools up --wait tool
    - compose exec tool ls /data /anonymous

down-removes-orphans-on-request:
  compose: *pair
  files: {small.yaml: {services: {db: {<<: *idle}}}}
  steps: [compose up --wait, compose -f small.yaml down --remove-orphans]

# --- stop, start, restart ---

stop-and-start-follow-dependencies:
  compose:
    services: {db: {<<: *idle}, app: {<<: *slow, stop_grace_period: 1s, depends_on: [db]}}
    volumes: {data: }
  steps:
    - compose up --wait
    - {do: compose stop -t 20, order: true}
    - timeout 8 compose logs -f >/dev/null
    - {do: compose start --wait --wait-timeout 60 app, order: true}
    - compose stop db
    - compose stop -t 0 app
    - {do: compose start, order: true}
    - compose stop db
    - compose scale app=2

restart-keeps-the-containers:
  compose:
    services:
      db: {<<: *idle, volumes: [/anonymous]}
      app: {<<: *slow, stop_grace_period: 1s, depends_on: {db: {condition: service_started, restart: true}}}
    volumes: {data: }
  steps:
    - compose up --wait
    - compose exec db touch /anonymous/rows /own
    - {do: compose restart --no-deps db, order: true}
    - {do: compose restart -t 20 db, order: true}
    - compose stop db
    - {do: compose restart --no-deps db, order: true}
    - compose exec db ls /anonymous
    - compose exec db ls /own
    - 'echo "networks: {default: {name: $PROJECT-new}}" >>compose.yaml'
    - {do: compose up --wait, differs: {renamed-network-replaces-containers: [containers]}}
    - {do: compose exec app nslookup -type=a db. >/dev/null, differs: {renamed-network-replaces-containers: [exit]}}
    - compose -f crash.yaml up -d >&2; eventually sh -c 'compose -f crash.yaml logs --no-log-prefix | grep starts'
  files:
    crash.yaml:
      name: ${PROJECT}-crash
      services:
        web:
          <<: *box
          restart: always
          volumes: [/state]
          command: [sh, -c, "echo >>/own; mkdir /state/ran && exit 1; echo $$(wc -l </own) starts; exec sleep 9999"]

start-leaves-running-services-alone:
  compose: *pair
  steps: [compose up --wait, compose start, compose start --wait web]

# --- anonymous volumes ---

recreation-keeps-anonymous-volumes:
  compose:
    services: {db: {build: ., init: true, volumes: [/anonymous], environment: ["V=${V:-1}"]}}
  files:
    Dockerfile: |
      FROM dray-test/busybox:1
      VOLUME /declared
      CMD ["sleep", "9999"]
  steps:
    - compose up --wait
    - compose exec db touch /anonymous/rows /declared/rows /own
    - V=2 compose up --wait
    - compose exec db ls /anonymous/rows /declared/rows /own

down-v-removes-anonymous-volumes:
  compose: &anonymous
    services: {db: {<<: *idle, volumes: [/anonymous]}}
  steps: [compose up --wait, compose exec db touch /anonymous/rows, compose down -v, compose up --wait, compose exec db ls /anonymous]

anonymous-volumes-after-down:
  compose: *anonymous
  steps:
    - compose up --wait
    - compose exec db touch /anonymous/rows
    - compose down
    - compose up --wait
    - {do: compose exec db ls /anonymous, differs: {anonymous-volumes-survive-down: [stdout]}}

# --- restart policies ---

on-failure-stops-at-success-or-its-limit:
  compose:
    services:
      reader: {<<: *stored}
      heals: {<<: *stored, restart: on-failure, volumes: ["data:/data", /state], command: [sh, -c, "echo run >>/data/heals; ! mkdir /state/ran"]}
      fails: {<<: *stored, restart: "on-failure:1", command: [sh, -c, "echo run >>/data/fails; exit 1"]}
    volumes: {data: }
  steps:
    - {do: "compose up -d >&2; eventually compose exec reader sh -c 'test $(cat /data/* | wc -l) = 4'", settle: true}

deploy-section-restarts-no-other-service:
  compose:
    services:
      web: {<<: *idle, deploy: {replicas: 1}}
      seed: {<<: *box, volumes: [/state], command: [sh, -c, "mkdir /state/ran || { echo again; exec sleep 9999; }"]}
  steps:
    - compose up -d >&2; eventually sh -c 'compose logs seed | grep -q again'

replicas-keep-a-service-running:
  compose:
    services:
      worker: {<<: *box, deploy: {replicas: 1}, volumes: [/state], command: [sh, -c, "mkdir /state/ran || { echo again; exec sleep 9999; }"]}
  steps:
    - do: compose up -d >&2; eventually sh -c 'compose logs worker | grep -q again'
      differs: {replicas-imply-restart: [exit, stdout, containers]}

# --- scale ---

scale-removes-the-last-replicas:
  compose: &single
    services: {web: {<<: *idle}}
  steps: [compose up --wait, compose scale web=3, {do: compose scale web=1, settle: true}]

scale-to-zero-and-back:
  compose: *single
  steps: [compose up --wait, compose scale web=0, compose restart, compose scale web=1]

scale-without-dependencies:
  compose: *pair
  steps: [compose up --wait, compose scale db=0, compose scale --no-deps web=2]

scale-runs-hooks:
  compose:
    services:
      web:
        <<: *stored
        post_start: [{command: [sh, -c, "echo start >>/data/log"]}]
        pre_stop: [{command: [sh, -c, "echo stop >>/data/log"]}]
    volumes: {data: }
  steps: [compose up --wait, compose scale web=2, {do: compose scale web=1, settle: true, differs: {pre-stop-always-runs: [volumes]}}]

health-check-is-disabled-or-has-the-environment:
  compose:
    services:
      disabled: {<<: *idle, healthcheck: {test: "false", interval: 1s, retries: 1, disable: true}}
      none: {<<: *idle, healthcheck: {test: [NONE]}}
      shell: {<<: *idle, user: nobody, environment: [V=1], healthcheck: {test: "test $$V-$$(id -un) = 1-nobody", interval: 1s}}
  steps:
    - compose up --wait

health-check-may-fail-in-its-start-period:
  compose:
    services:
      db:
        <<: *box
        restart: always
        command: [sh, -c, "echo start >>/d/log; sleep 6; touch /ready; exec sleep 9999"]
        healthcheck: {test: test -f /ready, interval: 1s, retries: 1, start_period: 60s}
        volumes: ["data:/d"]
    volumes: {data: }
  steps:
    - compose up --wait

unhealthy-database-keeps-running:
  compose:
    services:
      db: {<<: *idle, restart: unless-stopped, volumes: ["data:/d"], healthcheck: {test: "test ! -f /sick", interval: 1s, retries: 2}}
    volumes: {data: }
  steps:
    - compose up --wait
    - compose exec -T db sh -c 'touch /sick; sleep 8'

restart-always-also-follows-a-success:
  compose:
    services:
      app: {<<: *box, restart: always, volumes: ["data:/d"], command: [sh, -c, "echo run >>/d/log; test $$(wc -l </d/log) -lt 3 || exec sleep 9999"]}
    volumes: {data: }
  steps:
    - compose up -d >&2; eventually compose exec -T app sh -c 'test $(wc -l </d/log) = 3'

dependency-that-exits-leaves-its-dependents:
  compose:
    services:
      db: {<<: *box, command: [sh, -c, "until test -f /end; do sleep 1; done; exit 3"]}
      web: {<<: *idle, depends_on: [db]}
  steps:
    - compose up --wait
    - {do: compose exec -T db touch /end, settle: true}
