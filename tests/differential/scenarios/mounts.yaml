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
    - {do: compose up --wait, differs: {local-directory-is-not-shared: [exit, containers]}}
