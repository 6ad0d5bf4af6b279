name: shop

x-health: &health
  interval: 3s
  timeout: 10s
  start_period: 1m

services:
  web:
    image: caddy:2
    command: [caddy, run, --config, /etc/caddy/Caddyfile]
    environment:
      RELEASE: ${RELEASE:-1}
    configs:
      - {source: caddyfile, target: /etc/caddy/Caddyfile}
    depends_on:
      cart: {condition: service_healthy}
    healthcheck:
      <<: *health
      test: [CMD, wget, -qO-, "http://127.0.0.1:8000/"]
    deploy:
      replicas: 3
      update_config: {order: start-first, failure_action: rollback}
    x-ports: ["${DOMAIN:-shop.test}:8000/https"]
    x-dray: {policy: spread}

  cart:
    image: busybox:1.37
    command: [httpd, -f, -p, "8000", -h, /www]
    init: true
    restart: unless-stopped
    configs:
      - {source: cart, target: /www/cgi-bin/cart, mode: 0555}
    volumes: ["data:/data"]
    healthcheck:
      <<: *health
      test: [CMD, wget, -qO-, "http://127.0.0.1:8000/cgi-bin/cart"]
    deploy:
      placement: {constraints: [node.role == manager]}

configs:
  caddyfile: {file: Caddyfile}
  cart: {file: cart.cgi}

volumes:
  data:
