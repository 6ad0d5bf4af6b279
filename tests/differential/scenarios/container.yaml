environment-of-the-main-process:
  quick: true
  compose:
    services:
      app:
        <<: *idle
        hostname: box
        env_file: app.env
        environment: {EMPTY: "", UNSET: null, PASSED: null, BOTH: inline, NUMBER: 1.50, FLAG: true, a.b: "x=$$y", SHADOWED: null}
  files: {app.env: "BOTH=file\nQUOTED=\"a b\" # comment\nSHADOWED=file\n", .env: "NOT_PASSED=1\n"}
  steps:
    - PASSED=shell compose up --wait
    - compose exec -T app cat /proc/1/environ | tr '\0' '\n' | grep -v ^DRAY_ | sort

proxy-variables-of-the-shell-are-not-passed:
  compose:
    services: {app: {<<: *idle, environment: [no_proxy]}}
  steps:
    - ftp_proxy=http://127.0.0.1:9 no_proxy=db compose up --wait
    - compose exec -T app env | grep -i proxy=

proxies-of-dockers-client:
  compose:
    services: {app: *idle}
  files: {docker/config.json: '{"proxies": {"default": {"httpProxy": "http://127.0.0.1:9"}}}'}
  steps:
    - DOCKER_CONFIG=$PWD/docker compose up --wait
    - {do: compose exec -T app sh -c 'echo $http_proxy', differs: {client-proxies-are-not-passed: [stdout]}}

user-groups-and-working-directory:
  compose:
    services:
      named: {<<: *idle, user: nobody, group_add: [root, 44], working_dir: /new/dir}
      number: {<<: *idle, user: "1234:99"}
  steps:
    - compose up --wait
    - for s in named number; do compose exec -T $s sh -c 'grep -E "^(Uid|Gid|Groups|Umask)" /proc/1/status; echo $HOME $PWD; stat -c "%u %a" .'; done

entrypoint-and-command-forms:
  compose:
    services:
      split: {<<: *box, entrypoint: "sh -c 'sleep 9999; :'", command: "a\\ b \"c d\" '' $$HOME *"}
      alone: {image: "dray-test/web:1", init: true, entrypoint: [sleep, "9999"]}
      cleared: {<<: *idle, entrypoint: ""}
      inherited: {image: "dray-test/web:1", init: true, command: null}
  steps:
    - compose up --wait
    - for s in split alone cleared inherited; do compose exec -T $s cat /proc/1/cmdline | tr '\0' '|'; echo; done

empty-command:
  compose:
    services: {app: {image: "dray-test/web:1", init: true, command: []}}
  steps:
    - compose up --wait

tty-and-stdin-open-keep-a-shell-running:
  compose:
    services:
      terminal: {<<: *box, tty: true, stop_signal: SIGKILL}
      input: {<<: *box, stdin_open: true}
      neither: *idle
  steps:
    - compose up --wait
    - for s in terminal input neither; do compose exec -T $s sh -c 'stat -Lc "%F %t" /proc/1/fd/[012]; tr "\0" "\n" </proc/1/environ | sed -n /^TERM/p'; done

volume-options-and-initial-content:
  compose:
    services:
      app:
        <<: *idle
        image: dray-test/web:1
        volumes: ["site:/www", "site:/view:ro", {type: volume, source: bare, target: /www/cgi-bin, volume: {nocopy: true}}, /scratch]
    volumes: {site: {}, bare: {}}
  steps:
    - compose up --wait
    - compose exec -T app sh -c 'find /www /view | sort; stat -c "%u %a" /www /scratch; touch /view/x'

owner-and-mode-of-secrets-and-configs:
  compose:
    services:
      app:
        <<: *idle
        secrets: [token, {source: token, target: key, uid: "7", gid: "8", mode: 0400}]
        configs: [text, {source: text, target: /etc/app/run, mode: 0555}]
    secrets: {token: {environment: TOKEN}}
    configs: {text: {content: "a $TOKEN $$b\n"}}
  files: {.env: TOKEN=abcdef}
  steps:
    - compose up --wait
    - compose exec -T app sh -c 'stat -c "%n %u:%g %a" /run/secrets /run/secrets/* /text /etc/app /etc/app/run; cat /text /run/secrets/key'

secrets-from-files-are-read-only:
  compose:
    services: {app: {<<: *idle, read_only: true, secrets: [token, {source: empty, target: /etc/empty}]}}
    secrets: {token: {file: token.txt}, empty: {file: empty.txt}}
  files: {token.txt: "abc \n\n", empty.txt: ""}
  steps:
    - compose up --wait
    - compose exec -T app sh -c 'wc -c /run/secrets/token /etc/empty; echo x >/run/secrets/token'

executable-file-as-a-config:
  compose:
    services: {app: {<<: *idle, configs: [script, {source: inline, mode: 0644}], volumes: ["./run.sh:/mounted:ro"]}}
    configs: {script: {file: run.sh}, inline: {content: text}}
  files: {run.sh: "#!/bin/sh\necho ran\n"}
  steps:
    - chmod +x run.sh
    - compose up --wait
    - compose exec -T app /mounted
    - compose exec -T app test -x /script
    - {do: compose exec -T app touch /inline, differs: {inline-configs-are-read-only: [exit]}}

tmpfs-and-shared-memory:
  compose:
    services:
      app:
        <<: *idle
        read_only: true
        shm_size: 12m
        tmpfs: [/a, "/b:exec,size=1m,uid=7,mode=700"]
        volumes: [{type: tmpfs, target: /c, tmpfs: {size: 2m, mode: 01770}}, {type: tmpfs, target: /var}]
  steps:
    - compose up --wait
    - compose exec -T app sh -c 'grep -E " /([abc]|var|dev/shm) " /proc/mounts | sort; stat -c "%u %a" /a /b /c /var; touch /x'

limits-and-reservations:
  compose:
    services:
      app: {<<: *idle, mem_limit: 64m, mem_reservation: 32m, cpus: 0.5, cpu_shares: 512, pids_limit: 50, oom_score_adj: 100, ulimits: {nofile: {soft: 100, hard: 200}, core: 0}}
  steps:
    - compose up --wait
    - compose exec -T app sh -c 'grep -E "open files|core" /proc/1/limits; cat /proc/1/oom_score_adj'
    - docker inspect -f '{{with .HostConfig}}{{.Memory}} {{.MemoryReservation}} {{.NanoCpus}} {{.CpuShares}} {{.PidsLimit}}{{end}}' $(docker ps -qf label=of=$PROJECT)
  files: &on-first-host
    compose.override.yaml:
      services: {app: {labels: {of: $PROJECT}, deploy: {placement: {constraints: [node.hostname == host1]}}}}

labels-of-the-container:
  compose:
    services: {app: {<<: *idle, labels: [my.empty, my.rule=a=b], label_file: labels, deploy: {labels: {my.service: x}}}}
  files: {<<: *on-first-host, labels: "my.file=1\nmy.rule=lost\n"}
  steps:
    - compose up --wait
    - docker inspect -f '{{json .Config.Labels}}' $(docker ps -qf label=of=$PROJECT) | grep -o '"my[^,]*'

capabilities-and-sysctls:
  compose:
    services:
      app: {<<: *idle, cap_drop: [ALL], cap_add: [NET_ADMIN], security_opt: ["no-new-privileges:true"], sysctls: {net.core.somaxconn: 77}}
      plain: *idle
  steps:
    - compose up --wait
    - for s in app plain; do compose exec -T $s sh -c 'grep -E "CapBnd|NoNewPrivs" /proc/1/status; cat /proc/sys/net/ipv4/ip_unprivileged_port_start'; done
    - compose exec -T app cat /proc/sys/net/core/somaxconn

published-ports-from-the-host-and-from-inside:
  compose:
    services: {app: {image: "dray-test/web:1", hostname: box, ports: ["$PORT:80", "127.0.0.1:$LOCAL:80"]}}
  files: *on-first-host
  steps:
    - echo LOCAL=$((PORT + 1)) >.env
    - compose up --wait
    - eventually busybox wget -qO- http://$NODE:$PORT
    - eventually busybox wget -qO- http://127.0.0.1:$((PORT + 1))
    - timeout 5 busybox wget -qO- http://$NODE:$((PORT + 1))
    - compose exec -T app timeout 5 wget -qO- http://$NODE:$PORT
