# `sh /who NAME…` prints the variable WHO of the container that responds at each name.
# `sh /ip NAME…` prints each name's address. Both use the C library's resolver.
x-anchors:
  - &peer
    <<: *box
    command:
      - sh
      - -c
      - |
        echo 'for n; do echo "$$n: $$(timeout 5 wget -qO- http://$$n/ 2>/dev/null || echo none)"; done' >/who
        echo 'for n; do echo "$$n: $$(ping -t1 -c1 -w1 -I lo $$n 2>&1 | sed -n "s/^PING.*(\(.*\)).*/\1/p")"; done' >/ip
        echo $${WHO:-$$(hostname)} >/www/index.html
        exec httpd -f -h /www
  - &client {<<: *peer, environment: [WHO=client], deploy: {placement: {constraints: [node.hostname == host1]}}}
  - &far {<<: *peer, environment: [WHO=far], deploy: {placement: {constraints: [node.hostname == host2]}}}
  - &up compose up --wait >/dev/null && eventually compose exec -T client wget -qO /dev/null http://far

hostname-and-container-names-resolve-across-nodes:
  quick: true
  compose:
    services: {client: *client, far: {<<: *far, hostname: rabbit1}}
  steps:
    - *up
    - eventually compose exec -T client wget -qO- http://rabbit1
    - compose exec -T client sh /who RABBIT1 $PROJECT-far-1

hostname-leads-to-the-address-that-the-container-sees:
  compose:
    services: {client: *client, far: {<<: *far, hostname: Mail.Example.test}}
  steps:
    - *up
    - compose exec -T client sh /ip mail.example.test | grep -cwF "$(compose exec -T far hostname -i)"

hostname-with-domainname:
  compose:
    services: {client: *client, far: {<<: *far, hostname: mail, domainname: example.test}}
  steps:
    - *up
    - compose exec -T far sh -c 'hostname; hostname -f; sh /who mail.example.test'
    - compose exec -T client sh /who mail mail.example.test

default-hostnames-and-numbers-of-replicas:
  compose:
    services: {client: *client, far: {<<: *far, environment: [], scale: 2}}
  steps:
    - *up
    - |
      for n in 1 2; do
        name=$(eventually compose exec -T client wget -qO- http://$PROJECT-far-$n)
        compose exec -T client sh /who $name | grep -x "$name: $name"
      done | sort -u | wc -l
    - compose exec -T client sh /who $PROJECT-far-3 $PROJECT-far-01

names-with-their-network:
  compose:
    services:
      client: {<<: *client, networks: [default, front]}
      far: {<<: *far, hostname: box, networks: {default: {aliases: [www]}, back: {}}}
    networks: {front: {}, back: {}}
  steps:
    - *up
    - compose exec -T client sh /who {far,www,box,$PROJECT-far-1}.${PROJECT}_default far.${PROJECT}_{front,back}

container-name-aliases-links-and-case:
  compose:
    services:
      client: {<<: *client, links: ["far:database"]}
      far: {<<: *far, container_name: "${PROJECT}_Main", networks: {default: {aliases: [Api.Test]}, back: {aliases: [hidden]}}}
    networks: {back: {}}
  steps:
    - *up
    - compose exec -T client sh /who ${PROJECT}_main api.test database far-1 FAR far. hidden
    - compose exec -T far sh /who database

reverse-name-leads-back-to-the-container:
  compose:
    services: {client: *client, far: *far}
  steps:
    - *up
    - |
      name=$(compose exec -T client nslookup $(compose exec -T far hostname -i) | sed -n 's/.*name = //p')
      compose exec -T client wget -qO- http://$name

names-stay-on-their-networks:
  compose:
    services: {client: *client, far: {<<: *far, hostname: box, networks: [back]}}
    networks: {back: {}}
  steps:
    - compose up --wait
    - compose exec -T client sh /ip far box $PROJECT-far-1 far.${PROJECT}_back

names-of-another-project-on-a-shared-network:
  compose:
    services: {far: {<<: *far, hostname: mail.example.test}, private: {<<: *peer, hostname: box, networks: [back]}}
    networks: {back: {}}
  files:
    guest.yaml:
      services: {client: *client}
      networks: {default: {external: true, name: "${PROJECT}_default"}}
  steps:
    - compose up --wait
    - compose -p $PROJECT-guest -f guest.yaml up --wait
    - compose -p $PROJECT-guest -f guest.yaml exec -T client sh /who far mail.example.test $PROJECT-far-1 far.${PROJECT}_default box
    - compose -p $PROJECT-guest -f guest.yaml down

names-resolve-before-the-container-is-healthy:
  compose:
    services:
      client: *client
      far: {<<: *far, hostname: box, healthcheck: {test: ["CMD", "false"], interval: 1h}}
  steps:
    - compose up -d >/dev/null && eventually compose exec -T client wget -qO- http://box
    - compose exec -T client sh /who far $PROJECT-far-1

names-of-a-stopped-container-do-not-resolve:
  compose:
    services: {client: *client, far: {<<: *far, hostname: box}}
  steps:
    - *up
    - |
      compose stop far >/dev/null
      eventually compose exec -T client sh -c '! nslookup -type=a box. >/dev/null'
      compose exec -T client sh /ip box $PROJECT-far-1 far
      compose down >/dev/null

own-names-are-bindable-at-once:
  compose:
    services:
      db:
        <<: *box
        container_name: $PROJECT-main
        networks: {default: {aliases: [store]}}
        entrypoint: &bind  # httpd takes only addresses
          - sh
          - -c
          - for n; do httpd -p $$(ping -c1 -w1 $$n | sed -n 's/^PING.*(\(.*\)).*/\1/p'):$$((++port)); echo $$?; done >/t; mv /t /out; sleep 9999
          - sh
        command: db store $PROJECT-main db.${PROJECT}_default
      web: {<<: *box, entrypoint: *bind, command: $PROJECT-web-1}
  steps:
    - compose up --wait
    - eventually compose exec -T db cat /out
    - eventually compose exec -T web cat /out

own-name-lists-all-replicas:
  compose:
    services: {web: {<<: *idle, scale: 2}}
  steps:
    - compose up --wait
    - eventually compose exec -T web sh -c 'test $(nslookup -type=a web. | grep -c ^Name) = 2'

address-resolved-once-survives-an-update:
  compose:
    services: {client: *client, far: {<<: *far, environment: ["WHO=${V:-old}"]}}
  steps:
    - *up
    - compose exec -T client sh /ip far | cut -d' ' -f2 >address
    - V=new compose up --wait
    - eventually compose exec -T client wget -qO- http://$(cat address)

name-of-a-scaled-service-for-discovery:
  compose:
    services: {client: {<<: *client, configs: [scrape]}, far: {<<: *far, scale: 2}}
    configs: {scrape: {content: "dns_sd_configs: [{names: [far], type: A, port: 80}]"}}
  steps:
    - *up
    - {do: compose exec -T client nslookup -type=a far. | grep -c ^Name, differs: {service-name-is-a-vip: [stdout]}}

dockers-resolver-address-knows-services:
  host_resolv_conf: &corporate "nameserver $NAMESERVER\nsearch corp.test\noptions ndots:2 edns0\n"
  compose:
    services: {client: *client, far: *far}
  steps:
    - compose up --wait
    - eventually compose exec -T client wget -qO- http://far.
    - compose exec -T client sh -c 'for n in far. a.corp.test.; do nslookup -type=a $n 127.0.0.11 | grep -c ^Name; done'

search-domains-and-options-of-the-host:
  host_resolv_conf: *corporate
  compose:
    services: {client: *client, own: {<<: *peer, dns_search: other.test, dns_opt: ["attempts:2"]}}
  steps:
    - compose up --wait
    - compose exec -T client sh -c 'sh /ip wiki wiki.eu wiki.corp.test; grep ^options /etc/resolv.conf | grep -o edns0'
    - compose exec -T own sh -c 'sh /ip wiki wiki.corp.test; grep ^options /etc/resolv.conf | grep -oE "edns0|attempts:."'

internal-network-resolves-no-outside-names:
  host_resolv_conf: *corporate
  compose:
    services: {client: {<<: *client, networks: [back]}, far: {<<: *far, networks: [back, default]}}
    networks: {back: {internal: true}}
  steps:
    - compose up --wait
    - eventually compose exec -T client wget -qO- http://far.
    - compose exec -T client sh /ip wiki.corp.test.
    - compose exec -T far sh /ip wiki.corp.test.

services-come-before-dns-search:
  compose:
    services: {client: {<<: *client, dns: $NAMESERVER, dns_search: corp.test, dns_opt: [rotate]}, far: *far}
  steps:
    - compose up --wait
    - eventually compose exec -T client wget -qO- http://far.
    - compose exec -T client sh /ip far far far far wiki wiki.corp.test | grep 192.0.2.53

extra-hosts-and-host-gateway:
  compose:
    services:
      client: {<<: *client, extra_hosts: ["client=192.0.2.7", "old:192.0.2.8", "six=[fd00::1]", "host.docker.internal:host-gateway"]}
      host: {<<: *client, network_mode: host, command: "sh -c 'echo host >/www/index.html; httpd -f -h /www -p $PORT'"}
  steps:
    - compose up --wait
    - compose exec -T client sh -c 'sh /ip client old; grep six /etc/hosts'
    - eventually compose exec -T client wget -qO- http://host.docker.internal:$PORT

names-in-other-network-modes:
  compose:
    services:
      far: {<<: *peer, hostname: box}
      client: {<<: *idle, network_mode: "service:far"}
      alone: {<<: *idle, network_mode: none, hostname: island}
      host: {<<: *idle, network_mode: host, dns_search: corp.test, dns: $NAMESERVER}
  steps:
    - *up
    - compose exec -T client sh -c 'hostname; wget -qO- http://localhost'
    - compose exec -T alone sh -c 'hostname; ip -o -4 address | wc -l'
    - compose exec -T host sh -c 'grep ^search /etc/resolv.conf; nslookup -type=a wiki.corp.test | grep -c 192.0.2.53'

resolv-conf-can-be-rewritten-or-mounted:
  compose:
    services:
      vpn: *idle
      fixed: {<<: *idle, read_only: true}
      own: {<<: *idle, volumes: ["./resolv.conf:/etc/resolv.conf:ro"]}
  files: {resolv.conf: "nameserver 127.0.0.1\n"}
  steps:
    - compose up --wait
    - for s in vpn fixed; do compose exec -T $s sh -c 'for f in resolv.conf hosts; do echo | tee -a /etc/$f >/dev/null; echo $?; done'; done
    - compose exec -T own cat /etc/resolv.conf

ping-tells-whether-a-service-still-runs:
  compose:
    services: {client: *client, far: {<<: *far, restart: "no", command: "sh -c 'until test -e /done; do sleep 0.2; done; sleep 1'"}}
  steps:
    - compose up --wait
    - eventually compose exec -T client ping -c1 -w3 far >/dev/null
    - {do: "compose exec -T far touch /done && eventually compose exec -T client sh -c '! ping -c1 -w3 far' >/dev/null", settle: true}

names-with-dots-underscores-and-capitals:
  compose:
    services:
      client: *client
      far: *far
      My_DB: {<<: *peer, environment: [WHO=db]}
      api.local: {<<: *peer, environment: [WHO=api]}
  steps:
    - *up
    - eventually compose exec -T client wget -qO- http://My_DB && eventually compose exec -T client wget -qO- http://api.local
    - compose exec -T client sh /who my_db $PROJECT-My_DB-1 $PROJECT-api.local-1

hostname-follows-its-change:
  compose:
    services: {client: *client, far: {<<: *far, hostname: "${NAME:-old}"}}
  steps:
    - *up
    - NAME=new compose up --wait >&2 && eventually compose exec -T client wget -qO- http://new
    - compose exec -T client sh /who old

one-off-is-found-by-its-name:
  compose:
    services: {client: *client, far: *far}
  steps:
    - *up
    - compose run --rm -d --name $PROJECT-extra -e WHO=extra far >/dev/null
    - eventually compose exec -T client wget -qO- http://$PROJECT-extra
    - compose exec -T client sh /who far far far far
