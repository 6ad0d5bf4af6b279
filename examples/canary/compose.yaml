name: canary

services:
  web:
    image: traefik/whoami:v1.11
    environment:
      WHOAMI_NAME: release-${RELEASE:-1}
    x-ports: ["${DOMAIN:-canary.test}:80/http"]
    deploy: {replicas: 4}
    x-dray:
      canary: {steps: [10, 50], pause: 1m, error_percent: 1}
