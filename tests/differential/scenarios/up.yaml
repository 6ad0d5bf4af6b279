x-services:
  - &versioned {<<: *idle, environment: {V: "${V:-1}"}}
  - &slow
    <<: *versioned
    command: [sh, -c, "rm -f /ready; sleep 2; touch /ready; exec sleep 9999"]
    healthcheck: {test: [CMD, test, -f, /ready], interval: 1s, retries: 60}
  - &sick {<<: *idle, healthcheck: {test: [CMD, "false"], interval: 1s, retries: 1}}
  - &tests {<<: *box, command: [sh, -c, "sleep 2; echo out:${CODE:-0}; exit ${CODE:-0}"]}
  - &gated {<<: *box, command: [sh, -c, "until test -s /code; do sleep 1; done; exit $$(cat /code)"]}
  - &healthy {condition: service_healthy}
  - &completed {condition: service_completed_successfully}

# What CI scripts do: run the tests, clean up, and return their result.
x-ci: &ci
  ci: |
    set -o pipefail
    compose up "$@" | sed -n 's/.*\(out:\)/\1/p'
    code=$?
    compose down >&2
    exit $code

# --- in the foreground ---

up-exit-code-from-returns-the-code-of-the-tests:
  quick: true
  compose: {services: {db: *idle, tests: {<<: *tests, depends_on: [db]}}}
  files: *ci
  steps:
    - CODE=7 bash ci --exit-code-from tests

up-exit-code-from-runs-tests-and-migration-again:
  compose:
    services:
      db: *slow
      migrate: {<<: *box, command: [sh, -c, "echo migrate >> /d/log"], volumes: ["data:/d"], depends_on: {db: *healthy}}
      tests:
        <<: *box
        command: [sh, -c, "echo tests >> /d/log; n=$$(wc -l < /d/log); echo out:$$n; exit $$((n - 2))"]
        volumes: ["data:/d"]
        depends_on: {migrate: *completed}
    volumes: {data: {}}
  files: *ci
  steps:
    - compose up --exit-code-from tests tests | grep -o 'out:.*' && bash ci --exit-code-from tests tests

up-exit-code-from-waits-for-the-stopped-database-again:
  compose:
    services:
      db: {<<: *slow, command: [sh, -c, "rm -f /ready; sleep 3; echo db >> /d/log; touch /ready; exec sleep 9999"], volumes: ["data:/d"]}
      tests: {<<: *box, command: [sh, -c, "echo tests >> /d/log"], volumes: ["data:/d"], depends_on: {db: *healthy}}
    volumes: {data: {}}
  files: *ci
  steps:
    - compose up --exit-code-from tests >&2 && bash ci --exit-code-from tests

up-exit-code-from-reports-a-failure-after-a-change:
  compose: {services: {db: *idle, tests: {<<: *tests, depends_on: [db]}}}
  steps:
    - compose up --exit-code-from tests tests
    - CODE=5 compose up --exit-code-from tests tests | grep -o 'out:.*'

up-exit-code-from-is-not-rolled-back:
  compose: {services: {tests: {<<: *box, command: [sh, -c, "${DO:-sleep 9999}"]}}}
  files: *ci
  steps:
    - compose up --wait
    - DO='exit 6' bash ci --exit-code-from tests

up-exit-code-from-fails-when-another-container-exits-first:
  compose: {services: {tests: *idle, other: {<<: *tests, depends_on: [tests]}}}
  files: *ci
  steps:
    - bash ci --exit-code-from tests

up-exit-code-from-sees-an-exit-before-a-restart:
  compose: {services: {tests: {<<: *box, restart: always, command: [sh, -c, "sleep 11; exit 9"]}}}
  files: *ci
  steps:
    - bash ci --exit-code-from tests

up-exit-code-from-fails-if-the-tests-cannot-start:
  compose:
    services:
      db: *sick
      tests: {<<: *tests, depends_on: {db: *healthy}}
      typo: {<<: *box, init: false, command: [/missing]}
  files: *ci
  steps:
    - compose up --exit-code-from absent
    - bash ci --exit-code-from tests tests
    - bash ci --exit-code-from typo typo

up-fails-when-a-dependency-exits-before-it-is-healthy:
  compose:
    services:
      db: {<<: *slow, command: [sh, -c, "sleep 3; exit ${CODE:-0}"]}
      tests: {<<: *tests, depends_on: {db: *healthy}}
  files: *ci
  steps:
    - bash ci --abort-on-container-exit
    - CODE=5 bash ci --exit-code-from tests

up-exit-code-from-ignores-the-health-of-the-tests:
  compose: {services: {web: *idle}}
  files:
    <<: *ci
    test.yaml: {services: {web: {<<: *sick, restart: on-failure, command: [sh, -c, "sleep 8; echo out:passed"]}}}
  steps:
    - compose up --wait
    - COMPOSE_PROJECT_NAME=$PROJECT COMPOSE_FILE=test.yaml bash ci --exit-code-from web

up-abort-on-container-exit-ignores-health:
  compose: {services: {web: *idle}}
  files: {<<: *ci, test.yaml: {services: {web: {<<: *sick, command: [sh, -c, "sleep 8; echo out:passed"]}}}}
  steps:
    - compose up --wait
    - COMPOSE_PROJECT_NAME=$PROJECT COMPOSE_FILE=test.yaml bash ci --abort-on-container-exit

up-exit-code-from-runs-placed-tests-once:
  compose:
    services:
      tests:
        <<: *box
        command: [sh, -c, "echo ran >> /d/log"]
        volumes: ["data:/d"]
        deploy: {placement: {constraints: [node.hostname == host1]}}
    volumes: {data: {}}
  steps:
    - compose up --exit-code-from tests

up-exit-code-from-never-tests-the-old-version:
  compose:
    services:
      web:
        <<: *box
        command: [sh, -c, "echo out:${V:-1} > /d/v; trap 'sleep 5; rm /d/v; exit' TERM; sleep 9999 & wait"]
        volumes: ["data:/d"]
      tests: {<<: *box, command: [sh, -c, "until grep out /d/v; do sleep 1; done"], volumes: ["data:/d"]}
    volumes: {data: {}}
  files: *ci
  steps:
    - compose up --wait web
    - V=2 bash ci --exit-code-from tests

up-abort-on-container-exit-stops-the-others:
  compose: {services: {db: *idle, tests: {<<: *tests, depends_on: [db]}}}
  steps:
    - CODE=3 compose up -t 1 --abort-on-container-exit >&2; echo $?; compose ps -q; compose down >&2

up-abort-on-container-failure-outlasts-a-success:
  compose:
    services:
      db: *idle
      seed: {<<: *box, command: ["true"]}
      tests: {<<: *tests, depends_on: [db, seed]}
  files: *ci
  steps:
    - CODE=4 bash ci --abort-on-container-failure

up-attach-flags-select-the-logs:
  compose:
    services:
      a: {<<: *box, command: [sh, -c, "sleep 2; echo out:a"], depends_on: [b, c]}
      b: {<<: *box, command: [echo, "out:b"]}
      c: {<<: *box, command: [echo, "out:c"], attach: false}
  files: *ci
  steps:
    - bash ci --attach-dependencies a | sort
    - bash ci --attach a --attach c | sort
    - bash ci --no-attach b

up-formats-logs-and-keeps-stderr-apart:
  compose: {services: {a: {<<: *box, command: [sh, -c, "echo out:$V; echo err:$V >&2; seq 20000; sleep 1"]}}}
  steps:
    - V=1 compose up --no-log-prefix --no-color | grep -cE '^(out:|[0-9]+$)'
    - V=2 compose up --timestamps | grep -cE '\| .*[0-9]{2}:[0-9]{2}:[0-9]{2}.* out:'

up-attaches-without-old-lines:
  compose:
    services:
      db: {<<: *box, command: [sh, -c, "seq 30 | sed s/^/out:/; exec sleep 9999"]}
      tests: *tests
  files: *ci
  steps:
    - compose up --wait db
    - bash ci --exit-code-from tests

up-in-the-foreground-stops-on-ctrl-c:
  compose:
    services:
      web: {<<: *box, command: [sh, -c, "trap 'echo bye > /d/log; exit' TERM; echo out:hi; sleep 9999 & wait"], volumes: ["data:/d"]}
    volumes: {data: {}}
  steps:
    - |
      set -m
      compose up --abort-on-container-exit > log &
      eventually grep -q out:hi log; kill -INT $!; wait $!; echo $?
      grep -o 'out:.*' log; compose ps -q; compose down >&2

# --- wait ---

wait-returns-the-exit-code:
  compose: {services: {job: *gated, db: *idle}}
  steps:
    - compose up --wait
    - (sleep 8; compose exec -T job sh -c 'echo 5 > /code') & compose wait job | grep -o 'code .*'
    - compose wait job
    - compose wait absent

wait-for-several-services-and-remove-the-project:
  compose:
    services:
      db: *idle
      first: {<<: *box, command: [sleep, "12"]}
      last: {<<: *box, command: [sh, -c, "sleep 18; exit 3"]}
  steps:
    - compose up -d >&2 && compose wait --down-project first last | grep -o 'code .*'

wait-for-a-service-that-is-removed:
  compose: {services: {web: *idle}}
  steps:
    - compose up --wait
    - (sleep 8; compose down >&2) & compose wait web >&2; echo $?; wait

# --- which containers are kept ---

up-replaces-only-what-changed:
  compose:
    services:
      db: *versioned
      web: {<<: *idle, depends_on: [db], labels: {l: "${L:-1}"}}
  steps:
    - compose up --wait --quiet-pull --pull missing -y
    - compose up --wait
    - V=2 compose up --wait
    - V=2 L=2 compose up --wait

up-force-recreate-spares-dependencies:
  quick: true
  compose: {services: {db: *idle, web: {<<: *idle, depends_on: [db]}}}
  steps:
    - compose up --wait
    - compose up --wait --force-recreate web

up-always-recreate-deps:
  compose: {services: {db: *idle, web: {<<: *idle, depends_on: [db]}}}
  steps:
    - compose up --wait
    - compose up --wait --always-recreate-deps web
    - compose up --wait --force-recreate

up-no-recreate-only-creates-and-scales:
  compose: {services: {db: *versioned, web: *versioned}}
  steps:
    - compose up --wait db
    - V=2 compose up --wait --no-recreate
    - compose up --wait --no-recreate --scale db=2

up-no-deps-leaves-dependencies-alone:
  compose: {services: {db: *versioned, web: {<<: *versioned, depends_on: [db]}}}
  steps:
    - compose up --wait --no-deps web
    - compose up --wait db
    - V=2 compose up --wait --no-deps web

up-of-one-service-does-not-swallow-the-new-config-of-another:
  compose:
    services: {web: *idle, db: {<<: *versioned, configs: [c]}}
    configs: {c: {content: "${V:-1}"}}
  steps:
    - compose up --wait
    - V=2 compose up --wait web >&2 && compose exec -T db cat /c
    - V=2 compose up --wait >&2 && compose exec -T db cat /c

up-replaces-a-sidecar-with-its-network:
  compose: {services: {vpn: *versioned, app: {<<: *idle, network_mode: "service:vpn"}}}
  steps:
    - compose up --wait
    - V=2 compose up --wait

up-returns-to-the-scale-of-the-file:
  compose: {services: {web: *idle, spare: *idle}}
  steps:
    - compose up --wait --scale web=2 --scale spare=0
    - compose scale web=3
    - compose up --wait web

up-after-stop-applies-changes:
  compose: {services: {web: *versioned}}
  steps:
    - compose up --wait
    - compose stop >&2 && V=2 compose up --wait >&2

up-dry-run-changes-nothing:
  compose: {services: {web: *versioned}}
  steps:
    - compose up --wait --wait-timeout 0
    - V=2 compose up -d --dry-run

# --- dependencies ---

up-starts-in-the-order-of-conditions:
  compose:
    services:
      db: *slow
      api: {<<: *slow, depends_on: {db: *healthy}}
      web: {<<: *idle, depends_on: [api]}
  steps:
    - {do: compose up --wait, order: true}

up-waits-for-every-replica-of-a-dependency:
  compose:
    services:
      db:
        <<: *slow
        scale: 2
        command: [sh, -c, "mkdir /d/first || sleep 8; echo db >> /d/log; touch /ready; exec sleep 9999"]
        volumes: ["data:/d"]
      web: {<<: *box, command: [sh, -c, "echo web >> /d/log; exec sleep 9999"], volumes: ["data:/d"], depends_on: {db: *healthy}}
    volumes: {data: {}}
  steps:
    - compose up --wait

up-restarts-dependents-that-ask-for-it:
  compose:
    services:
      db: *versioned
      web:
        <<: *box
        command: [sh, -c, "echo start >> /d/log; exec sleep 9999"]
        volumes: ["data:/d"]
        depends_on: {db: {condition: service_started, restart: true}}
    volumes: {data: {}}
  steps:
    - compose up --wait
    - V=2 compose up --wait >&2 && compose down >&2

up-fails-with-a-failed-migration:
  compose: {services: {migrate: *tests, web: {<<: *idle, depends_on: {migrate: *completed}}}}
  files: {<<: *ci, once.yaml: {services: {migrate: {restart: "no"}}}}
  steps:
    - CODE=3 bash ci --exit-code-from web web
    - CODE=3 COMPOSE_FILE=compose.yaml:once.yaml bash ci --wait

up-goes-on-without-optional-dependencies:
  compose:
    services:
      cache: *sick
      debug: {<<: *idle, profiles: [debug]}
      tests:
        <<: *tests
        depends_on:
          cache: {<<: *healthy, required: false}
          debug: {condition: service_started, required: false}
  steps:
    - compose up --exit-code-from tests tests

up-wait-fails-when-a-container-fails:
  compose: {services: {web: {<<: *slow, command: [sh, -c, "exit 3"]}}}
  steps:
    - compose up --wait

# --- profiles, orphans, files, builds ---

up-does-not-take-inactive-profiles-for-orphans:
  compose: {services: {web: *idle, debug: {<<: *idle, profiles: [debug]}}}
  steps:
    - compose up --wait debug
    - {do: compose up --wait, stderr: --remove-orphans}
    - compose up --wait --remove-orphans

up-fails-if-no-profile-selects-a-service:
  compose: {services: {debug: {<<: *idle, profiles: [debug]}}}
  steps:
    - compose up --wait

up-is-silent-about-develop-and-attach:
  compose: {services: {web: {<<: *idle, attach: false, develop: {watch: [{action: restart, path: .}]}}}}
  steps:
    - {do: compose up --wait, stderr: develop|attach}

up-removes-orphans-beside-a-named-service:
  compose: {services: {web: *idle, db: *idle}}
  files: {more.yaml: {services: {old: *idle}}}
  steps:
    - compose -f compose.yaml -f more.yaml up --wait
    - {do: compose up --wait, stderr: --remove-orphans}
    - compose up --wait --remove-orphans web

up-reads-the-variables-about-orphans:
  compose: {services: {web: *idle}}
  files: {compose.override.yaml: {services: {old: *idle}}}
  steps:
    - compose up --wait
    - {do: COMPOSE_IGNORE_ORPHANS=true compose -f compose.yaml up --wait, stderr: --remove-orphans}
    - COMPOSE_REMOVE_ORPHANS=1 compose -f compose.yaml up --wait

up-builds-when-missing-or-asked:
  compose: {services: {web: {build: app, init: true, command: [sleep, "9999"]}}}
  files: {app/Dockerfile: "FROM dray-test/busybox:1\nCOPY v /v\n", app/v: "1"}
  steps:
    - compose up --wait --no-build
    - compose up --wait --quiet-build
    - echo 2 > app/v; compose up --wait >&2
    - compose up --wait --build >&2 && compose exec -T web cat /v

watch-syncs-changed-files:
  compose:
    services:
      web: {build: app, init: true, command: [sleep, "9999"], develop: {watch: [{action: sync, path: app/src, target: /src}]}}
  files: {app/Dockerfile: "FROM dray-test/busybox:1\nCOPY src /src\n", app/src/v: "1"}
  steps:
    - compose up --wait
    - |
      compose watch --no-up --quiet >&2 &
      eventually sh -c 'echo 2 > app/src/v; sleep 2; compose exec -T web grep 2 /src/v'; kill $!
    - |
      compose up --watch >&2 &
      eventually sh -c 'echo 3 > app/src/v; sleep 2; compose exec -T web grep 3 /src/v'; kill $!; wait; compose down >&2

# --- deliberate differences ---

up-of-an-unknown-service:
  compose: {services: {web: *idle}}
  steps: [{do: compose up --wait typo, differs: {usage-errors-are-2: [exit]}}]

up-returns-at-other-moments:
  compose:
    services:
      typo: {<<: *box, init: false, command: [/missing]}
      once: *tests
      sick: *sick
      job: {<<: *box, command: [sleep, "1"]}
      late: {<<: *tests, depends_on: {job: *completed}}
  files: *ci
  steps:
    - {do: "CODE=3 bash ci --abort-on-container-exit job late >&2", differs: {completed-job-does-not-abort: [exit]}}
    - {do: "compose up -d typo >&2; echo $?; compose down >&2", differs: {detach-returns-at-once: [stdout]}}
    - terminal compose up once >&2; compose down >&2
    - {do: "compose up once | grep -c out:", differs: {up-does-not-attach: [exit, stdout]}}
    - {do: compose up --wait --timeout 20 sick, differs: {up-waits-until-its-timeout: [exit]}}

up-keeps-what-has-completed-or-served:
  compose:
    services:
      migrate: *tests
      web: {<<: *slow, command: [sh, -c, "${DO:-touch /ready; sleep 9999}"], depends_on: {migrate: *completed}}
  files: *ci
  steps:
    - CODE=3 bash ci --wait --wait-timeout 15
    - {do: compose up --wait, differs: {job-container-is-removed: [containers]}}
    - {do: compose up --wait, differs: {job-container-is-removed: [containers]}}
    - {do: DO=false compose up --wait --no-deps web, differs: {failed-update-is-rolled-back: [exit, containers]}}

up-changes-a-running-migration:
  compose:
    services:
      migrate: {<<: *box, command: [sh, -c, "echo begin ${V:-1} >>/d/log; sleep ${FOR:-20}; echo end ${V:-1} >>/d/log"], volumes: ["data:/d"]}
      web: {<<: *idle, depends_on: {migrate: *completed}}
    volumes: {data: {}}
  steps:
    - do: compose up -d migrate >&2; eventually compose exec -T migrate grep -q begin /d/log; V=2 FOR=0 compose up --wait >&2
      ignore: [containers]
      differs: {running-migration-is-awaited: [volumes]}

stopped-or-failed-containers-are-no-success:
  compose:
    services:
      calm: {<<: *box, command: [sh, -c, "trap 'exit 0' TERM; echo ready; sleep 9999 & wait"]}
      other: *tests
  files: *ci
  steps:
    - do: set -m; compose run --rm -T calm > log & eventually grep -q ready log; kill $!; wait $!
      settle: true
      differs: {only-finished-work-succeeds: [exit]}
    - {do: bash ci --exit-code-from calm, differs: {only-finished-work-succeeds: [exit]}}
    - {do: CODE=3 bash ci --no-log-prefix other, differs: {up-does-not-attach: [exit]}}
    - compose up --wait calm
    - do: (sleep 8; compose down >&2) & compose wait calm >&2; echo $?; wait
      differs: {only-finished-work-succeeds: [stdout]}

up-with-one-exited-replica:
  compose:
    services:
      web: {<<: *box, scale: 2, command: [sh, -c, "until test -s /code; do sleep 1; done; exit $$(cat /code; rm /code)"]}
      tests: {<<: *tests, profiles: [tests], depends_on: [web]}
  steps:
    - compose up --wait
    - {do: "compose exec -T --index 2 web sh -c 'echo 0 > /code'", settle: true}
    - compose up --exit-code-from tests tests
    - compose up --wait --force-recreate
    - {do: "compose exec -T --index 2 web sh -c 'sleep 6; echo 3 > /code'", settle: true}
    - compose up --wait

up-aborts-beside-a-job-and-a-global-service:
  compose:
    services:
      agent: {<<: *idle, deploy: {mode: global}}
      job: {<<: *idle, deploy: {mode: replicated-job}}
      tests: {<<: *tests, depends_on: [agent]}
  steps:
    - {do: compose up --exit-code-from tests, differs: {job-container-is-removed: [containers]}}
