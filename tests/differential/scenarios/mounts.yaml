named-volume-survives-down:
  compose:
    services: {db: {<<: *idle, volumes: ["data:/data"]}}
    volumes: {data: }
  steps:
    - {do: compose up --wait, order: true}
    - compose exec db sh -c 'echo rows >/data/table; echo err:written >&2; exit 3'
    - compose down
    - {do: compose up -d, settle: true}
    - compose exec db cat /data/table

read-only-local-files-reach-a-built-image:
  compose:
    services: {web: {build: ., init: true, volumes: ["./conf:/conf:ro"]}}
  files:
    conf/site.conf: "listen 80\n"
    Dockerfile: |
      FROM dray-test/busybox:1
      CMD ["sleep", "9999"]
  steps:
    - compose up --wait
    - terminal compose exec web cat /conf/site.conf | grep -o 'listen.*'
    - compose exec web touch /conf/new

writable-local-directory:
  compose:
    services: {web: {<<: *idle, volumes: ["./src:/src"]}}
  files: {src/app.py: "pass\n"}
  steps:
    - compose up --wait
    - compose exec -T web sh -c 'echo rows >/src/table; cat /src/app.py'
    - cat src/table
    - echo edited >src/app.py
    - compose up --wait
    - compose down --volumes
    - compose up --wait >&2 && compose exec -T web cat /src/app.py /src/table

local-file-is-edited:
  compose: {services: {web: {<<: *idle, volumes: ["./site.conf:/site.conf:ro"]}}}
  files: {site.conf: "old\n"}
  steps:
    - compose up --wait
    - echo new >site.conf; compose exec -T web cat /site.conf
    - compose up --wait
    - compose exec -T web cat /site.conf

writable-file-of-replicas-is-edited:
  compose: {services: {web: {<<: *idle, scale: 2, volumes: ["./site.conf:/site.conf"]}}}
  files: {site.conf: "old\n"}
  steps:
    - compose up --wait
    - {do: echo new >site.conf; compose exec -T web cat /site.conf, differs: {local-files-are-copied: [stdout]}}
    - {do: compose up --wait, differs: {local-files-are-copied: [containers]}}

changed-inline-config-and-secret:
  compose:
    services: {web: {<<: *idle, configs: [text], secrets: [token]}}
    configs: {text: {content: "${V:-1}"}}
    secrets: {token: {environment: TOKEN}}
  steps:
    - TOKEN=aaaa compose up --wait
    - {do: V=2 TOKEN=bbbb compose up --wait, differs: {changed-content-replaces-containers: [containers]}}
    - {do: compose exec -T web cat /text /run/secrets/token, differs: {changed-content-replaces-containers: [stdout]}}

volume-with-a-name-is-shared-by-projects:
  compose: {services: {db: {<<: *idle, volumes: ["data:/d"]}}, volumes: {data: {name: "${PROJECT}-shared"}}}
  files:
    reader.yaml: {services: {app: {<<: *box, volumes: ["data:/d:ro"]}}, volumes: {data: {name: "${PROJECT}-shared", external: true}}}
  steps:
    - compose up --wait >&2 && compose exec -T db sh -c 'echo rows >/d/table'
    - compose -f reader.yaml -p $PROJECT-two run --rm app cat /d/table
    - compose -f reader.yaml -p $PROJECT-two down -v

missing-external-volume-starts-nothing:
  compose: {services: {db: {<<: *idle, volumes: ["data:/d"]}}, volumes: {data: {name: "${PROJECT}-absent", external: true}}}
  steps:
    - compose up --wait --wait-timeout 30

nested-volumes-and-their-owner:
  compose:
    services:
      init: {<<: *box, command: [sh, -c, "chown 7:7 /outer /inner"], volumes: ["outer:/outer", "inner:/inner"], profiles: [init]}
      db: {<<: *idle, user: "7", volumes: ["inner:/d/inner", "outer:/d"]}
    volumes: {outer: , inner: }
  steps:
    - compose run --rm init
    - compose up --wait
    - compose exec -T db sh -c 'echo a >/d/a; echo b >/d/inner/b'

host-path-is-created-and-written:
  compose: {services: {db: {<<: *idle, volumes: ["/run/${PROJECT}/data:/d"]}}}
  steps:
    - compose up --wait >&2 && compose exec -T db sh -c 'echo rows >/d/table; stat -c "%u %a" /d'
    - compose down >&2 && compose up --wait >&2 && compose exec -T db cat /d/table

missing-secret-file-starts-nothing:
  compose: {services: {web: {<<: *idle, secrets: [token]}}, secrets: {token: {file: absent.txt}}}
  steps:
    - compose up --wait
