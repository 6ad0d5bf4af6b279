x-anchors:
  - &built {init: true, command: [sleep, "9999"]}
  - &versioned {app/Dockerfile: "FROM dray-test/busybox:1\nCOPY v /v\n", app/v: "1\n"}

build-arguments-come-from-the-file-and-the-shell:
  compose: {services: {web: {<<: *built, build: {context: ., args: [A=file, B, C, D=]}}}}
  files:
    .env: "C=dotenv\n"
    Dockerfile: |
      FROM dray-test/busybox:1
      ARG A=no B=no C=no D=no E=default
      ENV SEEN="$A $B $C [$D] $E"
  steps:
    - B=shell E=shell compose up --wait
    - compose exec -T web sh -c 'echo $SEEN'

build-targets-share-a-dockerfile:
  compose:
    services:
      web: {<<: *built, build: {context: ., dockerfile: docker/App, target: release}}
      tests: {<<: *built, build: {context: ., dockerfile: docker/App, target: tests}}
  files:
    docker/App: |
      FROM dray-test/busybox:1 AS release
      ENV STAGE=release
      FROM release AS tests
      ENV STAGE=tests
  steps:
    - compose up --wait
    - for s in web tests; do compose exec -T $s sh -c 'echo $STAGE'; done

build-follows-dockerignore-and-keeps-modes:
  compose: {services: {web: {<<: *built, build: app}}}
  files:
    app/Dockerfile: "FROM dray-test/busybox:1\nCOPY . /src\n"
    app/.dockerignore: "*.log\n!keep.log\n**/cache\n"
    app/a.log: ""
    app/keep.log: ""
    app/lib/cache/x: ""
    app/run: "#!/bin/sh\n"
  steps:
    - ln -s run app/link; compose up --wait >&2
    - compose exec -T web sh -c 'find /src -mindepth 1 | sort | xargs stat -c "%n %F %a"'

build-failure-keeps-the-containers:
  compose: {services: {web: {<<: *built, build: app}, db: {<<: *idle, environment: {V: "${V:-1}"}}}}
  files: *versioned
  steps:
    - compose up --wait
    - rm app/v; V=2 compose up --wait --build >&2

build-without-a-change-replaces-nothing:
  compose: {services: {web: {<<: *built, build: app}}}
  files: *versioned
  steps:
    - compose up --wait --build
    - touch app/v app/unused; compose up --wait --build >&2

build-replaces-every-service-of-the-image:
  compose:
    services:
      web: {<<: *built, build: app, image: "${PROJECT}-app"}
      worker: {<<: *built, image: "${PROJECT}-app", pull_policy: never, depends_on: [web]}
  files: *versioned
  steps:
    - compose up --wait
    - echo 2 >app/v; compose up --wait --build >&2
    - compose exec -T worker cat /v

build-policy-builds-at-every-up:
  compose: {services: {web: {<<: *built, build: app, pull_policy: build}}}
  files: *versioned
  steps:
    - compose up --wait
    - echo 2 >app/v; compose up --wait >&2
    - compose exec -T web cat /v

image-rebuilt-outside-replaces-the-container:
  compose: {services: {web: {<<: *built, build: app, image: "${PROJECT}-app"}}}
  files: *versioned
  steps:
    - compose up --wait
    - echo 2 >app/v; docker build -q -t $PROJECT-app app >&2; compose up --wait >&2
    - compose exec -T web cat /v

local-image-without-a-build:
  compose: {services: {web: {<<: *built, image: "${PROJECT}-app", pull_policy: never, deploy: {placement: {constraints: [node.hostname == host1]}}}}}
  files: *versioned
  steps:
    - docker build -q -t $PROJECT-app app >&2; compose up --wait >&2
    - echo 2 >app/v; docker build -q -t $PROJECT-app app >&2; compose up --wait >&2
    - compose up --wait --force-recreate >&2 && compose exec -T web cat /v

build-of-a-named-service-spares-the-others:
  compose: {services: {web: {<<: *built, build: app}, broken: {<<: *built, build: missing}}}
  files: *versioned
  steps:
    - compose up --wait --build web
    - compose up --wait --build

image-settings-reach-the-container:
  compose: {services: {web: {build: ., init: true, environment: [B=file]}}}
  files:
    Dockerfile: |
      FROM dray-test/busybox:1
      ENV A=image B=image
      WORKDIR /www
      USER nobody
      VOLUME /cache
      HEALTHCHECK --interval=1s --retries=60 CMD test -f /dev/shm/ready
      CMD sleep 3; touch /dev/shm/ready; exec sleep 9999
  steps:
    - compose up --wait
    - compose exec -T web sh -c 'echo $A $B $PWD $(id -un); ls /dev/shm/ready; grep -c " /cache " /proc/mounts'

build-deploys-nothing-until-up:
  compose: {services: {web: {<<: *built, build: app}}}
  files: *versioned
  steps:
    - compose up --wait
    - echo 2 >app/v; compose build >&2
    - compose run --rm web cat /v
    - compose up --wait >&2 && compose exec -T web cat /v
    - rm app/v; compose build -q >&2

build-takes-services-and-flags:
  compose:
    services:
      web: {build: {context: ., args: {A: file}}, depends_on: [db]}
      db: {build: .}
  files: {Dockerfile: "FROM scratch\nARG A\nARG B\nLABEL seen=$A$B\n"}
  steps:
    - B=2 compose build -q --no-cache --pull --build-arg A=1 --build-arg B web >&2; docker inspect -f '{{.Config.Labels.seen}}' $PROJECT-web
    - docker images -q $PROJECT-db | wc -l
    - compose build --with-dependencies web >&2; docker images -q $PROJECT-db | wc -l
    - compose build absent

pull-takes-services-and-flags:
  compose:
    services:
      # Nothing listens on that port.
      db: {image: "127.0.0.1:1/db"}
      web: {build: ., depends_on: [db]}
      tool: {build: ., image: "127.0.0.1:1/tool"}
  files: {Dockerfile: "FROM scratch\n"}
  steps:
    - compose pull -q web
    - compose pull --include-deps web
    - compose pull --ignore-pull-failures db
    - compose pull --policy missing db
    - compose pull --ignore-buildable tool
    - compose pull --dry-run web >&2
    - compose pull absent
