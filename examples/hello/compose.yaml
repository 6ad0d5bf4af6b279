name: hello

services:
  web:
    image: traefik/whoami:v1.11
    ports: ["8080:80"]
    deploy: {replicas: 3}
