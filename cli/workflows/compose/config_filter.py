"""Narrows a canonical config to some services, and to the resources that services use."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from dray.errors import NotFound
lazy from dray.compose.mount_owners import list_mount_owners


def select_services(config: Mapping[str, Any], names: Sequence[str]) -> dict[str, Any]:
    """Return a config with only these services and their dependencies.

    Raises:
        NotFound: It lacks one of them.
    """
    services = config["services"]
    if unknown := [name for name in names if name not in services]:
        raise NotFound(f"there is no service {unknown[0]!r}", hint="see `dray config --services`")
    selected, pending = set[str](), list(names)
    while pending:
        if (name := pending.pop()) in services and name not in selected:
            selected.add(name)
            pending += services[name].get("depends_on") or ()
    return {**config, "services": {name: services[name] for name in sorted(selected)}}


def order_by_dependencies(services: Mapping[str, Any]) -> list[str]:
    """Return the names of services as Compose lists them: each after those that it depends on."""
    import graphlib

    graph = {name: sorted(services[name].get("depends_on") or ()) for name in sorted(services)}
    try:
        return [name for name in graphlib.TopologicalSorter(graph).static_order() if name in graph]
    except graphlib.CycleError:  # a file for Swarm may have one
        return list(graph)


def drop_unused_resources(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a config without the networks, volumes, configs and secrets that no service uses.

    Those with `x-dray` stay, and those that one names, such as the certificate of a route.
    """
    services = config["services"].values()
    users = [owner for service in services for _, owner in list_mount_owners(service)]
    users += [service["build"] for service in services if service.get("build")]
    settings = repr([owner.get("x-dray") for owner in (config, *services)])
    named = set(re.findall(r"[\w.-]+", settings))
    result = dict(config)
    for section in ("networks", "volumes", "configs", "secrets"):
        used = {
            entry.get("source") if isinstance(entry, Mapping) else entry
            for user in users
            for entry in user.get(section) or ()
        }
        result[section] = {
            key: value
            for key, value in (config.get(section) or {}).items()
            if key in used or key in named or "x-dray" in (value or ())
        }
        if not result[section]:
            del result[section]
    return result


def shape_for_output(config: Mapping[str, Any], *, has_env_files: bool = False) -> dict[str, Any]:
    """Return a config in Compose's order of sections, by default without `env_file`."""
    services = {
        name: {
            key: service[key]
            for key in sorted(service, key=lambda key: key.replace("_", "~"))  # labels, label_file
            if has_env_files or key != "env_file"
        }
        for name, service in config["services"].items()
    }
    sections = ("name", "services", "networks", "volumes", "secrets", "configs")
    return {**{key: None for key in sections if key in config}, **config, "services": services}
