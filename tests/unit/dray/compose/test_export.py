"""A project that is exported as a Compose file loads as the same project."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.confidential import hide_confidential
from dray.compose import Loaded, Rejected
from dray.compose.canonical.yaml_output import dump_config_yaml, escape_dollars
from dray.compose.changes.diff import diff_projects
from dray.compose.export import HIDDEN_VALUE_PLACEHOLDER, export_project, mark_hidden_values
from dray.model import ImagePin, ProjectSpec
from tests.support.builders import a_service
from tests.unit.dray.compose.loading import load_project, load_text

CONTAINER = """
services:
  web:
    image: web:1
    platform: linux/arm64
    pull_policy: daily
    entrypoint: []
    command: [sh, -c, "echo $$HOME"]
    environment: {PRICE: "5$$", EMPTY: "", FLAG: "no", size_bytes: "7"}
    hostname: "web-{{.Task.Slot}}"
    user: "1000"
    init: false
    labels: {tier: front}
    stop_grace_period: 1m30s
    extra_hosts: ["a=10.0.0.1", "a=::1"]
    healthcheck: {test: "true", interval: 500ms, retries: 0}
    post_start: [{command: [ls], environment: {TOKEN: hook}}]
    logging: {driver: local, options: {max-size: 1m}}
    cap_drop: [ALL]
    pid: host
    sysctls: {net.core.somaxconn: 1024}
    devices: ["/dev/fuse:/dev/fuse:r"]
    ulimits: {nofile: {soft: 1024, hard: 4096}}
    mem_limit: 1g
    memswap_limit: -1
    cpus: 1.5
    pids_limit: 100
    shm_size: 64m
    cpu_rt_period: 1400
    blkio_config: {weight: 300, device_read_bps: [{path: /dev/sda, rate: 1mb}]}
  quiet: {image: web:1, healthcheck: {disable: true}, network_mode: "service:web"}
"""
STORAGE_AND_NETWORKS = """
services:
  web:
    image: web:1
    volumes:
      - data:/data:ro
      - /srv:/srv:z
      - /cache
      - {type: bind, source: /opt, target: /opt, bind: {create_host_path: false}}
      - {type: tmpfs, target: /tmp, tmpfs: {size: 1m, mode: 0700}}
    tmpfs: ["/run:size=64m,noexec"]
    ports: ["80", "127.0.0.1:53:5353/udp", "9000-9005:90", {target: 1, published: 2, mode: host}]
    networks: {back: {aliases: [www], priority: 5}, default: }
    links: ["db:database"]
    depends_on: {db: {condition: service_healthy, restart: true}}
    secrets: [{source: shared, uid: "5", mode: 0400}]
  db: {image: db:1, restart: "on-failure:3", expose: [5432], healthcheck: {test: [CMD, "true"]}}
volumes: {data: {labels: {backup: daily}, x-dray: {shared_with: [backup-*]}}}
networks: {back: {internal: true, ipam: {config: [{subnet: 172.30.0.0/24}]}}}
secrets: {shared: {external: true, name: bank_key}}
"""
DEPLOY_AND_EXTENSIONS = """
x-dray: {policy: spread, gang: true, labels: {team: a}}
services:
  web:
    image: web:1
    pre_start: [{command: [migrate]}]
    deploy:
      replicas: 3
      endpoint_mode: dnsrr
      placement:
        constraints: [node.labels.disk != hdd]
        preferences: [{spread: node.labels.zone}]
      resources: {reservations: {cpus: "0.25", memory: 64m}}
      update_config: {parallelism: 0, order: start-first, max_failure_ratio: 0.5, delay: 3s}
    x-dray:
      preempt: true
      priority: 0
      disk: 1g
      gpu: {fraction: 0.5}
      tolerations: [batch, {key: gpu, value: a100, effect: no_execute}]
      affinity: [{node_label: disk=ssd, weight: 10}]
      anti_affinity: [blue]
      autoscale: {min: 1, max: 5, cpu_percent: 60, queue: {command: depth, target: 2.5}}
      failover_delay: 0s
      prefer_same_zone: true
  canary:
    image: web:1
    x-dray:
      canary: {steps: [10, 50], pause: 1m}
      ingress: [{host: a.io, port: 80, body_max: 1m, timeout: 5s, users: {ann: "$$2a$$04$$HASH"}}]
  blue: {image: web:1, x-dray: {blue_green: true, session_affinity: client_ip}}
  agent: {image: web:1, deploy: {mode: global}}
  nightly: {image: web:1, x-dray: {schedule: {cron: "@daily", timezone: UTC, overlap: wait}}}
  members:
    image: web:1
    volumes: ["data:/data"]
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}
volumes: {data: }
""".replace("HASH", "a" * 53)


@pytest.mark.parametrize(
    "text",
    [CONTAINER, STORAGE_AND_NETWORKS, DEPLOY_AND_EXTENSIONS],
    ids=["container", "storage and networks", "deploy and extensions"],
)
def test_an_exported_project_loads_unchanged(text: str) -> None:
    """So deploying the output replaces no task."""
    project = load_project(text)
    assert load_project(dump_config_yaml(export_project(project))) == project


def test_defaults_are_omitted_and_the_digest_is_shown() -> None:
    """The output is short enough to read; the pin does not change the image's name."""
    service = replace(a_service("web", replicas=2), image_pin=ImagePin("sha256:abc"))
    exported = export_project(ProjectSpec("shop", (service,)))["services"]["web"]
    assert exported["deploy"]["update_config"] == {
        "failure_action": "pause",
        "order": "stop-first",
        "monitor": "5s",
    }
    policy = replace(service.update, has_default_order=True, has_default_monitor=True)
    service = replace(service, update=replace(policy, prefers_rollback=True), rollback=policy)
    assert export_project(ProjectSpec("shop", (service,)))["services"]["web"] == {
        "image": "web:1",
        "deploy": {"mode": "replicated", "replicas": 2, "restart_policy": {"condition": "any"}},
        "x-deployed": {"image_digest": "sha256:abc"},
    }


def test_secret_and_config_contents_are_not_exported() -> None:
    """Even if the spec has them; `dray up` then refuses the file instead of emptying them."""
    text = """
    services: {web: {image: web:1, secrets: [key], configs: [site]}}
    secrets: {key: {file: key.txt}}
    configs: {site: {file: key.txt}}
    """
    config = export_project(load_project(text))
    assert config["secrets"] == {"key": {"name": "shop_key"}}
    assert config["configs"] == {"site": {"name": "shop_site"}}
    loaded = load_text(dump_config_yaml(config))
    problems = loaded.refusals if isinstance(loaded, Loaded) else loaded.problems
    assert {problem.path for problem in problems} == {"secrets.key", "configs.site"}


@pytest.mark.parametrize(
    ("text", "values"),
    [(CONTAINER, ["5$", "hook"]), (DEPLOY_AND_EXTENSIONS, ["a" * 53])],
    ids=["environment", "password hashes"],
)
def test_a_file_with_hidden_values_cannot_be_deployed(text: str, values: list[str]) -> None:
    """Otherwise the placeholder would replace the real values."""
    config = escape_dollars(export_project(hide_confidential(load_project(text))))
    assert mark_hidden_values(config)
    printed = dump_config_yaml(config, escape=False)
    assert HIDDEN_VALUE_PLACEHOLDER in printed
    assert [value for value in values if value in printed] == []
    assert isinstance(load_text(printed), Rejected)


@pytest.mark.parametrize(
    ("value", "shown"),
    [("false", "false"), ("true", "true"), ("kv", "kv"), ("{primary: [id]}", "true (primary: id)")],
)
def test_x_dray_set_round_trips_through_export_and_shows_in_the_diff(
    value: str, shown: str
) -> None:
    """Its model has other fields than its key."""
    text = "services: {web: {image: web, x-dray: {set: %s}}}"
    project = load_project(text % value)
    assert load_project(dump_config_yaml(export_project(project))) == project
    [change] = diff_projects(load_project(text % "old"), project).services[0].changes
    assert (change.path, change.after) == ("services.web.x-dray.set", shown)
