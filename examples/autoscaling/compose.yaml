name: autoscaling

services:
  web:
    image: traefik/whoami:v1.11
    deploy: {replicas: 1}
    x-dray:
      autoscale: {min: 1, max: 5, connections: 5}

  # Each replica opens up to 10 connections a second.
  load:
    image: busybox:1.37
    init: true
    command: [sh, -c, "while sleep 0.1; do wget -qO /dev/null http://web/; done"]
    deploy: {replicas: 1}
