services:
  web:
    image: traefik/whoami:${TAG:-v1.11}
    environment:
      WHOAMI_NAME: ${COMPOSE_PROJECT_NAME}
    x-ports: ["${DOMAIN:?set it in the env file}:80/https"]
    deploy:
      replicas: ${REPLICAS:-1}
      update_config: {order: start-first, failure_action: rollback}
