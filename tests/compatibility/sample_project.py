"""A project with as many kinds of stored things as fit into one file."""

from __future__ import annotations

from typing import Final

__all__ = ["SHOP"]

SHOP: Final = """
name: shop
x-dray: {}
services:
  web:
    image: dray-test/web:1
    ports: ["8080:80"]
    environment: {GREETING: "hello $$HOME", EMPTY: ""}
    configs: [{source: page, target: /page.txt, mode: 0440}]
    secrets: [password]
    healthcheck: {test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1/"], interval: 1s}
    networks: {front: {aliases: [www]}}
    stop_grace_period: 1s
    labels: {com.example.team: "früh"}
    deploy:
      replicas: 3
      resources: {limits: {memory: 64M}, reservations: {cpus: "0.01"}}
      restart_policy: {delay: 0s}
      update_config: {parallelism: 2, order: start-first, failure_action: rollback}
  data:
    image: dray-test/busybox:1
    command: ["sh", "-c", "trap exit TERM; date >>/data/starts; while :; do sleep 1; done"]
    volumes: ["kept:/data"]
    networks: [back]
    restart: always
    stop_grace_period: 1s
  everywhere:
    image: dray-test/busybox:1
    command: ["sh", "-c", "trap exit TERM; while :; do sleep 1; done"]
    stop_grace_period: 1s
    deploy: {mode: global}
  migrate:
    image: dray-test/busybox:1
    command: ["true"]
    restart: on-failure
    deploy: {mode: replicated-job}
configs: {page: {content: "a page"}}
secrets: {password: {file: /etc/hostname}}
networks: {front: {}, back: {internal: true}}
volumes: {kept: {}}
"""
