x-anchors:
  - &web {image: "dray-test/web:1", init: true, hostname: box}

port-without-a-number-is-chosen:
  compose: {services: {web: {<<: *web, ports: ["80"]}}}
  steps:
    - compose up --wait
    - eventually busybox wget -qO- http://$NODE:$(compose port web 80 | head -n1 | sed 's/.*://')

port-is-changed-and-withdrawn:
  compose: {services: {web: {<<: *web, ports: ["${PUBLISHED:-$PORT}:80"]}}}
  files: {closed.yaml: "services: {web: {ports: !reset []}}\n"}
  steps:
    - compose up --wait
    - PUBLISHED=$((PORT + 1)) compose up --wait >&2; eventually busybox wget -qO- http://$NODE:$((PORT + 1))
    - eventually sh -c "! timeout 3 busybox wget -qO /dev/null http://$NODE:$PORT"
    - compose -f compose.yaml -f closed.yaml up --wait
    - eventually sh -c "! timeout 3 busybox wget -qO /dev/null http://$NODE:$((PORT + 1))"

port-of-another-project-is-refused:
  compose: {services: {web: {<<: *web, ports: ["$PORT:80"]}}}
  steps:
    - compose up --wait
    - compose -p $PROJECT-two up --wait >&2; code=$?; compose -p $PROJECT-two down >&2; exit $code
    - eventually busybox wget -qO- http://$NODE:$PORT

port-is-free-after-down:
  compose: {services: {web: {<<: *web, ports: ["$PORT:80"]}}}
  steps:
    - compose up --wait
    - compose down >&2 && compose -p $PROJECT-two up --wait >&2
    - eventually busybox wget -qO- http://$NODE:$PORT

port-moves-to-a-renamed-service:
  compose: {services: {web: {<<: *web, ports: ["$PORT:80"]}}}
  files: {new.yaml: {services: {site: {<<: *web, hostname: new, ports: ["$PORT:80"]}}}}
  steps:
    - compose up --wait
    - compose -f new.yaml up --wait --remove-orphans
    - eventually busybox wget -qO- http://$NODE:$PORT

port-has-both-protocols:
  compose: {services: {web: {<<: *web, ports: ["$PORT:80", "$PORT:53/udp"]}}}
  steps:
    - compose up --wait
    - compose port --protocol udp web 53; compose port web 80

ports-on-loopback-are-reached-from-the-host-only:
  compose: {services: {web: {<<: *web, ports: ["127.0.0.1:$PORT:80"], deploy: {placement: {constraints: [node.hostname == host1]}}}}}
  steps:
    - compose up --wait
    - compose port web 80
    - eventually busybox wget -qO- http://localhost:$PORT

static-address-is-reached-and-kept:
  compose:
    services:
      web: {<<: *web, environment: {V: "${V:-1}"}, networks: {back: {ipv4_address: 172.29.61.10}}}
      client: {<<: *idle, networks: [back]}
    networks: {back: {ipam: {config: [{subnet: 172.29.61.0/24}]}}}
  steps:
    - compose up --wait
    - eventually compose exec -T client timeout 3 wget -qO- http://172.29.61.10
    - V=2 compose up --wait
    - eventually compose exec -T client timeout 3 wget -qO- http://172.29.61.10
