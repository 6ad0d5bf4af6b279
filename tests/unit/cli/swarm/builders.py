"""What a manager of a Swarm lists, with defaults for everything a test does not care about."""

from __future__ import annotations

import base64
from typing import Any

from dray.docker_api.core.names import STACK_LABEL
from dray.docker_api.core.values import Json

__all__ = ["a_file", "a_listed_service", "a_listed_task", "a_mount", "a_network", "a_swarm_node"]


def _labels(stack: str) -> Json:
    return {STACK_LABEL: stack} if stack else {}


def a_listed_service(
    name: str,
    stack: str = "",
    *,
    container: Json | None = None,
    template: Json | None = None,
    endpoint: Json | None = None,
    **spec: Any,
) -> Json:
    """Return a service with one replica; its id is its name."""
    task = {
        "ContainerSpec": {"Image": "app:1", **(container or {})},
        "Networks": [{"Target": f"{stack}_default", "Aliases": [name.removeprefix(f"{stack}_")]}]
        if stack
        else [],
        **(template or {}),
    }
    whole = {"Name": name, "Labels": _labels(stack), "TaskTemplate": task} | spec
    return {
        "ID": name,
        "Spec": {"Mode": {"Replicated": {"Replicas": 1}}, **whole},
        "Endpoint": endpoint or {},
    }


def a_listed_task(service: str, node: str, state: str = "running", wanted: str = "running") -> Json:
    """Return a task."""
    status = {"State": state, "Timestamp": "2026-01-01T00:00:00Z"}
    return {"ServiceID": service, "NodeID": node, "DesiredState": wanted, "Status": status}


def a_swarm_node(name: str, role: str = "worker", **more: Any) -> Json:
    """Return a node; its id is `id-NAME`."""
    spec = {"Role": role, "Availability": "active", "Labels": {}, **more}
    return {"ID": f"id-{name}", "Spec": spec, "Description": {"Hostname": name}}


def a_network(name: str, stack: str = "", **more: Any) -> Json:
    """Return a network; its id is its name."""
    return {"Id": name, "Name": name, "Scope": "swarm", "Labels": _labels(stack), **more}


def a_file(name: str, stack: str = "", content: bytes = b"x") -> Json:
    """Return a config, or a secret with more than Swarm tells; its id is its name."""
    data = base64.b64encode(content).decode()
    return {"ID": name, "Spec": {"Name": name, "Labels": _labels(stack), "Data": data}}


def a_mount(source: str, kind: str = "volume", **more: Any) -> Json:
    """Return a mount at `/data`."""
    return {"Type": kind, "Source": source, "Target": "/data", **more}
