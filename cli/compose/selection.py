"""Narrows a canonical config to some services, and to the resources that services use."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dray.errors import NotFound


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


def drop_unused_resources(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a config without the networks, volumes, configs and secrets that no service uses."""
    services = config["services"].values()
    users = [*services, *(service["build"] for service in services if service.get("build"))]
    result = dict(config)
    for section in ("networks", "volumes", "configs", "secrets"):
        used = {
            entry.get("source") if isinstance(entry, Mapping) else entry
            for user in users
            for entry in user.get(section) or ()
        }
        result[section] = {
            key: value for key, value in (config.get(section) or {}).items() if key in used
        }
        if not result[section]:
            del result[section]
    return result
