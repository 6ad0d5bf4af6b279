#!/bin/bash
# The tour's steps, typed on the user's computer after the quick start. tour.py runs each `step_`
# function in this order: tour.sh FUNCTION
# shellcheck disable=SC2016,SC2317 # other shells expand variables; functions are passed by name
set -euo pipefail
export COMPOSE_FILE=${0%.sh}.yaml PASSWORD=first
readonly N1=root@192.0.2.1 N3=root@192.0.2.3 TIMEOUT_S=120

fail() {
  echo "FAILED: $*"
  exit 1
}

run() {
  echo "laptop\$ $*"
  "$@"
}

# The next three take a pattern for the output, and a command.
prints() { check 0 0 "$@"; }
refuses() { check 1 0 "$@"; }
eventually() { check 0 "$TIMEOUT_S" "$@"; }

check() {
  local must_fail=$1 deadline=$((SECONDS + $2)) pattern=$3 output has_failed
  shift 3
  echo "laptop\$ $*"
  while :; do
    output=$("$@" 2>&1) && has_failed=0 || has_failed=1
    if [ "$has_failed" = "$must_fail" ] && grep -aE -m 3 -- "$pattern" <<<"$output" | cut -c -200; then
      return
    fi
    [ "$SECONDS" -lt "$deadline" ] || fail "expected /$pattern/, failure: $must_fail; got: $output"
    sleep 1
  done
}

# Runs a command, and with it its children, until the step ends.
start() {
  setsid "$@" >background.log 2>&1 &
  # shellcheck disable=SC2064 # this very process
  trap "kill -- -$!" EXIT
}

inside() { dray exec -T "$1" sh -c "$2"; }
release_of() { inside "$1" 'echo "release $RELEASE"'; }
field_of() { dray ps "$1" --format json | python -c "import json, sys; print(*(task['$2'] for task in json.load(sys.stdin)))"; }
write_project() { printf 'services:\n  app: {image: "dray-test/web:1", deploy: {update_config: {monitor: 0s}}, %s}\n' "$2" >"$1"; }

step_up() {
  run dray up
  prints '^web-' curl -fsS 192.0.2.3:8080
  prints '^web-' inside db 'wget -qO- http://web'
  prints 'https://hello.test' dray explain hello/web
  prints '^/opt/dray/.*/python' ssh $N1 'readlink /proc/$(systemctl show -P MainPID dray-node)/exe'
  prints '^/opt/dray/.*/etcd' ssh $N1 'readlink /proc/$(systemctl show -P MainPID dray-etcd)/exe'
}

step_update() {
  run env WEB=2 dray up web
  prints 'release 2' release_of web
  refuses 'rolled back' env WEB=broken dray up web
  eventually 'release 2' release_of web
  run dray revert web 1
  prints 'release 1' release_of web
}

step_canary() {
  run env CANARY=2 COLOUR=green dray up --detach canary colours
  eventually '50 ?%' dray ps canary
  run dray promote canary
  prints 'release 2' release_of canary
  eventually 'promote' dray explain colours
  run dray promote colours
  eventually 'release green' release_of colours
}

step_secrets() {
  prints '^first$' inside web 'cat /run/secrets/password'
  run env PASSWORD=second dray up web
  prints '^second$' inside web 'cat /run/secrets/password'
}

step_logs() {
  prints 'started 1' dray logs web
  eventually 'started broken' dray logs --since 1h --grep broken web
}

step_exec() {
  echo copied >page
  run dray cp page monitor:/www/page
  prints copied inside monitor 'cat /www/page'
  start dray port-forward monitor 8000:80
  eventually copied curl -fsS 127.0.0.1:8000/page
}

step_jobs() {
  eventually 'report is done' dray logs report
  prints '^once' dray run -T monitor echo once
  run dray scale report=0
}

step_autoscaling() {
  eventually '^running running$' field_of worker state
}

step_metrics() {
  eventually '^dray_service_replicas_ready.*shop.*web.* 2' inside monitor 'wget -qO- 127.0.0.1:7408/metrics'
  prints 'web\.1' dray top --once
}

step_docker_api() {
  prints 'shop_web .* 2/2' ssh $N1 docker -H unix:///run/dray/docker.sock service ls
}

step_build() {
  mkdir -p built
  printf 'FROM dray-test/web:1\nRUN echo built >/made\n' >built/Dockerfile
  printf 'services:\n  app: {build: ., deploy: {mode: global, update_config: {monitor: 0s}}}\n' >built/compose.yaml
  scp -qr built $N1:
  run ssh $N1 dray up -f built/compose.yaml
  prints '^running running running$' field_of built/app state
  prints '^built' inside built/app 'cat /made'
  run dray down -p built
}

step_tenants() {
  local key
  dray user add ann --role tenant --project 'ann*' --allow 'image=dray-test/*' >/dev/null
  key=$(dray deploy-key add ann | grep -o 'DRAY-KEY-1-[^ ]*')
  as_ann() { DRAY_DEPLOY_KEY=$key dray "$@"; }
  prints tenant as_ann whoami
  write_project ann.yaml 'privileged: true'
  refuses 'may not use' as_ann up -p ann -f ann.yaml
  write_project ann.yaml ''
  run as_ann up -p ann -f ann.yaml
  refuses shop as_ann scale shop/web=0
  run as_ann down -p ann
  run dray user rm ann
  refuses key as_ann whoami
}

step_sync() {
  commit() {
    write_project repository/compose.yaml "environment: {RELEASE: $1}"
    git -C repository add .
    git -C repository -c user.name=ann -c user.email=ann@example.test commit -qm "$1"
    git -C repository push -q $N3:synced.git main
  }
  git init -qb main repository
  ssh $N3 git init -qb main --bare synced.git
  commit one
  run dray sync add $N3:synced.git -p synced -f compose.yaml --ssh-key ../key --known-hosts known_hosts
  prints 'release one' release_of synced/app
  commit two
  eventually 'release two' release_of synced/app
  run dray sync rm synced
  run dray down -p synced
}

step_alerts() {
  mkdir -p hooks/cgi-bin
  printf '#!/bin/sh\nhead -c "$CONTENT_LENGTH" >%s/alert.json\nprintf "Content-Length: 0\\r\\n\\r\\n"\n' "$PWD" >hooks/cgi-bin/alert
  chmod +x hooks/cgi-bin/alert
  start busybox httpd -f -p 192.0.2.254:8001 -h hooks
  run dray alert add --name hook --replace http://192.0.2.254:8001/cgi-bin/alert
  run dray alert test
  prints '"title"' cat alert.json
  rm alert.json
  run dray alert add --name hook --replace json://192.0.2.254:8001/cgi-bin/alert # through Apprise
  run dray alert test
  prints '"title"' cat alert.json
  run dray alert rm hook
}

step_volumes() {
  echo saved >word
  run dray volume cp word shop/data:/
  prints saved inside db 'cat /data/word'
  eventually 'shop/data .* ago, failover' dray volume ls
}

step_snapshots() {
  run dray volume fork shop/data staging
  run inside db 'echo changed >/data/word'
  run dray volume cp staging/data:/word forked
  prints saved cat forked
  run dray volume rm staging/data --yes
}

step_backups() {
  run inside db 'echo saved >/data/word'
  run dray volume backup shop/data
  prints 'is verified' dray volume verify shop/data
  run inside db 'rm /data/word'
  run dray stop db
  run dray volume restore shop/data --at latest --yes
  run dray start db
  prints saved inside db 'cat /data/word'
  run dray backup-target save-state offsite
}

step_risks() {
  eventually 'no lasting outage' dray cluster risks
  prints 'shop/monitor' dray cluster risks --all
}

step_drain() {
  local node
  node=$(field_of db node)
  run inside db 'echo moved >/data/word'
  run dray node drain --wait "$node"
  [ "$(field_of db node)" != "$node" ] || fail "db is still on $node"
  eventually moved inside db 'cat /data/word'
  run dray node activate "$node"
}

step_encryption() {
  prints 'is encrypted' dray cluster network rotate-key
  prints '^web-' inside db 'wget -qO- http://web'
}

step_ui() {
  start sh -c "sleep 1h | ssh -tt $N1 'stty rows 30 cols 120; TERM=xterm dray ui'"
  eventually hello grep -ao hello background.log
}

step_web() {
  local code token
  start ssh -tt -L 7480:127.0.0.1:7480 $N1 dray web --port 7480
  eventually '<title' curl -fsS 127.0.0.1:7480
  code=$(grep -oP -m 1 'login=\K[\w-]+' background.log)
  token=$(curl -fsS -X POST --oauth2-bearer "$code" 127.0.0.1:7480/login)
  eventually shop curl -fsS --oauth2-bearer "$token" 127.0.0.1:7480/api/panels/projects
}

step_shared_web() {
  local code token
  request() { curl -fsS --cacert ca.pem --resolve "dray.test:443:192.0.2.$1" "https://dray.test$2" "${@:3}"; }
  dray ingress root-cert >ca.pem
  prints 'is served by' dray web enable dray.test
  code=$(dray web link | cut -d '#' -f 2)
  token=$(request 2 /login --data-urlencode "link=$code")
  eventually shop request 3 /api/panels/projects --oauth2-bearer "$token"
  refuses 401 request 3 /api/panels/projects
  run dray web disable
}

step_doctor() {
  prints 'no problems' ssh $N1 dray node doctor
  eventually 'no problems' dray doctor
}

step_support_bundle() {
  local daemon
  run dray support-bundle -o support.tar.gz
  for daemon in node scheduler etcd; do
    prints level tar -xOf support.tar.gz --wildcards "*/logs/n2/$daemon.log"
  done
  refuses '^0$' zgrep -acE 'PRIVATE KEY|correct horse|DRAY-(KEY-)?1-[A-Z2-7]' support.tar.gz
}

step_upgrade() {
  local before release
  list_containers() { for n in 1 2 3; do ssh root@192.0.2.$n docker ps -qf label=dray.service=web; done; }
  before=$(list_containers)
  release=$(ssh $N3 readlink /opt/dray/current)
  run dray cluster upgrade next.tar.zst
  [ "$(ssh $N3 readlink /opt/dray/current)" != "$release" ] || fail "n3 still has $release"
  [ "$(list_containers)" = "$before" ] || fail "containers were replaced"
  prints '^web-' curl -fsS 192.0.2.3:8080
}

# Before it stops a task; at least one of the two managers has to forward the call.
step_node_rm_needs_quorum() {
  run ssh root@192.0.2.2 systemctl kill -s STOP dray-etcd
  eventually n3 dray node label n3 probe=1
  for n in 1 3; do
    refuses quorum dray --context 192.0.2.1 --host 192.0.2.$n node rm $N3
  done
  prints '^n3 .*active' dray node ls
  run ssh root@192.0.2.2 systemctl kill -s CONT dray-etcd
}

step_node_rm() {
  run dray node rm $N3
  refuses n3 dray node drain n3
  refuses 'No such file' ssh $N3 ls /opt/dray/current
}

# The cluster hands out the release that it was upgraded to.
step_node_add() {
  rm -rf dist next.tar.zst
  run dray node add --yes --manager $N3
  eventually '^n3 .*ready' dray node ls
  prints "^$(ssh $N1 readlink /opt/dray/current)$" ssh $N3 readlink /opt/dray/current
  eventually '^web-' curl -fsS 192.0.2.3:8080
}

[ -d /sys/class/net/machines ] || fail "run it with ./dev.sh machines --contained --story tour"
"$1"
