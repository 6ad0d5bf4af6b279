"""Tools that compare what they find with a declaration: Terraform's provider, Ansible's modules.

What matters is the second run: it must find nothing to change.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from benchmarks.compatibility.swarm_tools.cluster import Scene
from tests.lab import WEB

__all__ = ["ansible", "terraform"]

RESOURCES: Final = f"""
terraform {{
  required_providers {{
    docker = {{ source = "kreuzwerker/docker" }}
  }}
}}
variable "replicas" {{ type = number }}
variable "greeting" {{ type = string }}
resource "docker_network" "front" {{
  name   = "front"
  driver = "overlay"
}}
resource "docker_secret" "key" {{
  name = "key"
  data = base64encode("sesame")
  labels {{
    label = "team"
    value = "shop"
  }}
}}
resource "docker_config" "page" {{
  name = "page"
  data = base64encode("welcome")
}}
resource "docker_service" "plain" {{
  name = "plain"
  task_spec {{
    container_spec {{ image = "{WEB.reference}" }}
  }}
}}
resource "docker_service" "web" {{
  name = "web"
  labels {{
    label = "team"
    value = "shop"
  }}
  task_spec {{
    container_spec {{
      image = "{WEB.reference}"
      env   = {{ GREETING = var.greeting }}
      secrets {{
        secret_id   = docker_secret.key.id
        secret_name = docker_secret.key.name
        file_name   = "key"
      }}
      configs {{
        config_id   = docker_config.page.id
        config_name = docker_config.page.name
        file_name   = "/page"
      }}
      mounts {{
        type   = "volume"
        source = "cache"
        target = "/cache"
      }}
      healthcheck {{
        test     = ["CMD", "true"]
        interval = "1s"
      }}
    }}
    resources {{
      limits {{ memory_bytes = 67108864 }}
    }}
    restart_policy {{
      condition    = "on-failure"
      delay        = "3s"
      max_attempts = 4
      window       = "10s"
    }}
    placement {{ constraints = ["node.platform.os==linux"] }}
    networks_advanced {{ id = docker_network.front.id }}
  }}
  mode {{
    replicated {{ replicas = var.replicas }}
  }}
  update_config {{
    parallelism = 2
    order       = "stop-first"
  }}
  endpoint_spec {{
    ports {{
      target_port    = 80
      published_port = 8081
    }}
  }}
  converge_config {{
    delay   = "1s"
    timeout = "60s"
  }}
}}
"""
PLAYBOOK: Final = f"""
- hosts: localhost
  gather_facts: false
  ignore_errors: true
  tasks:
    - community.docker.docker_swarm_info: {{nodes: true, services: true, tasks: true}}
    - community.docker.docker_node_info:
    - community.docker.docker_node: {{hostname: host2, labels: {{disk: ssd}}}}
    - community.docker.docker_network: {{name: back, driver: overlay}}
    - community.docker.docker_secret: {{name: word, data: sesame}}
    - community.docker.docker_config: {{name: text, data: welcome}}
    - community.docker.docker_swarm_service: {{name: simple, image: "{WEB.reference}"}}
    - community.docker.docker_swarm_service:
        name: shop
        image: "{WEB.reference}"
        replicas: "{{{{ replicas }}}}"
        env: {{GREETING: "{{{{ greeting }}}}"}}
        labels: {{team: shop}}
        networks: [back]
        secrets: [{{secret_name: word}}]
        configs: [{{config_name: text, filename: /text}}]
        mounts: [{{type: volume, source: files, target: /files}}]
        publish: [{{target_port: 80, published_port: 8082}}]
        healthcheck: {{test: [CMD, "true"], interval: 1s}}
        limits: {{cpus: 0.5, memory: 64M}}
        reservations: {{memory: 16M}}
        placement: {{constraints: [node.labels.disk == ssd]}}
        restart_config: {{condition: on-failure, delay: 3s, max_attempts: 4}}
        update_config: {{parallelism: 2, delay: 1s, failure_action: rollback}}
    - community.docker.docker_swarm_service_info: {{name: shop}}
    - community.docker.docker_stack:
        name: blog
        resolve_image: never
        compose: [{{version: "3.8", services: {{web: {{image: "{WEB.reference}"}}}}}}]
    - community.docker.docker_stack_info:
    - community.docker.docker_stack_task_info: {{name: blog}}
"""
REMOVAL: Final = """
- hosts: localhost
  gather_facts: false
  ignore_errors: true
  tasks:
    - community.docker.docker_stack: {name: blog, state: absent}
    - community.docker.docker_swarm_service: {name: shop, state: absent}
    - community.docker.docker_swarm_service: {name: simple, state: absent}
    - community.docker.docker_secret: {name: word, state: absent}
    - community.docker.docker_config: {name: text, state: absent}
    - community.docker.docker_network: {name: back, state: absent}
"""
_VALUES: Final = {"made": ("2", "hello"), "changed": ("3", "hi")}  # replicas and greeting


def terraform(scene: Scene, program: Path) -> dict[str, Any]:
    """Return how each run ended, and what a plan after it would change.

    Args:
        scene: The cluster.
        program: `terraform` or `tofu`, with `terraform-provider-docker` in its folder.
    """
    scene.write("main.tf", RESOURCES)
    overrides = f'dev_overrides {{\n"kreuzwerker/docker" = "{program.absolute().parent}"\n}}'
    scene.write("tf.rc", f"provider_installation {{\n{overrides}\n}}\n")

    def run(*arguments: str) -> str:
        """Return what it prints; its complaint if it fails."""
        settings = {"TF_CLI_CONFIG_FILE": "tf.rc", "CHECKPOINT_DISABLE": "1"}
        done = scene.run(program.absolute(), *arguments, "-no-color", **settings)
        return " ".join(done.stderr.split())[:400] if done.returncode else "done"

    found: dict[str, Any] = {}
    for step, (replicas, greeting) in _VALUES.items():
        scene.write("terraform.tfvars", f'replicas = {replicas}\ngreeting = "{greeting}"\n')
        found[step] = run("apply", "-auto-approve")
        run("plan", "-out=plan")
        shown = scene.run(program.absolute(), "show", "-json", "plan", TF_CLI_CONFIG_FILE="tf.rc")
        found[f"{step}, then still to change"] = [
            path
            for each in json.loads(shown.stdout)["resource_changes"]
            for path in _changed(each["address"], each["change"]["before"], each["change"]["after"])
        ]
    return {**found, "removed": run("destroy", "-auto-approve")}


def _changed(path: str, before: Any, after: Any) -> Iterator[str]:
    """Yield the paths of the attributes that differ."""
    if isinstance(before, list) and isinstance(after, list) and len(before) == len(after) == 1:
        yield from _changed(path, before[0], after[0])  # a block
    elif isinstance(before, dict) and isinstance(after, dict):
        for name in sorted({*before, *after}):
            yield from _changed(f"{path}.{name}", before.get(name), after.get(name))
    elif before != after:
        yield path


def ansible(scene: Scene, program: Path) -> dict[str, Any]:
    """Return the modules that changed something in each run, and those that failed.

    Args:
        scene: The cluster.
        program: `ansible-playbook`; its Python has `docker` and `jsondiff`.
    """
    scene.write("make.yml", PLAYBOOK)
    scene.write("remove.yml", REMOVAL)

    def run(*arguments: str) -> list[str]:
        done = scene.run(
            program.absolute(),
            *arguments,
            ANSIBLE_STDOUT_CALLBACK="ansible.posix.json",
            LC_ALL="C.UTF-8",
        )
        (play,) = json.loads(done.stdout)["plays"]
        results = [each["hosts"]["localhost"] for each in play["tasks"]]
        return [
            each["action"].rpartition(".")[2]
            + (f" failed: {each['msg'][:300]}" if each.get("failed") else "")
            for each in results
            if each.get("failed") or each.get("changed")
        ]

    found = {}
    for step, (replicas, greeting) in _VALUES.items():
        arguments = ("make.yml", "-e", f"replicas={replicas} greeting={greeting}")
        found[step] = run(*arguments)
        found[f"{step}, then changed again"] = run(*arguments)
    return {**found, "removed": run("remove.yml")}
