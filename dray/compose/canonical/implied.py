"""Fills in what Compose implies: the default network, resource names and implicit dependencies."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from typing import Any, Final

from dray.compose.mount_owners import list_mounts
from dray.compose.parse.tree import MarkedDict, MarkedList, with_marks

_NAMESPACE_KEYS: Final = ("network_mode", "ipc", "pid", "uts", "cgroup")
_SERVICE_PREFIX: Final = "service:"
_NAMED_SECTIONS: Final = ("networks", "volumes", "configs", "secrets")


def normalise_project_name(text: str) -> str:
    """Normalise a string to a valid project name; empty if nothing is left."""
    return "".join(re.findall(r"[a-z0-9_-]", text.lower(), re.ASCII)).lstrip("_-")


def fill_implied_values(
    tree: MarkedDict, project_name: str, environment: Mapping[str, str]
) -> None:
    """Fill in what the specification implies, in place; the tree is structurally sound.

    Args:
        tree: The merged files, with long syntaxes.
        project_name: The project's name, the prefix of its resources' names.
        environment: Values for variables that are listed without one.
    """
    services = tree.get("services") or {}
    joined = [_join_default_network(service) for service in services.values()]
    if any(joined):
        networks = tree.get("networks")
        if networks is None:
            networks = MarkedDict(None)
            tree.put("networks", networks, None)
        networks.setdefault("default", None)
    for service in services.values():
        _normalise_service(service, environment)
    for section in _NAMED_SECTIONS:
        resources = tree.get(section) or MarkedDict(None)
        for key, resource in list(resources.items()):
            if resource is None:
                resource = resources[key] = MarkedDict(resources.get_mark(key))
            if resource.get("name") is None:
                is_external = resource.get("external") in (True, "true", "True", "1", "t", "T")
                resource["name"] = key if is_external else f"{project_name}_{key}"


def _join_default_network(service: MarkedDict) -> bool:
    """Attach a service to the default network unless it says otherwise; return whether it is."""
    if "provider" in service or "network_mode" in service:
        return False
    networks = service.get("networks")
    if not networks:
        mark = service.get_mark("networks") if "networks" in service else service.mark
        service.put("networks", with_marks({"default": None}, mark), mark)
        return True
    return "default" in networks


def _normalise_service(service: MarkedDict, environment: Mapping[str, str]) -> None:
    if service.get("pull_policy") == "if_not_present":
        service["pull_policy"] = "missing"
    build = service.get("build")
    if build is not None:
        build.setdefault("context", ".")
        if build.get("dockerfile") is None and build.get("dockerfile_inline") is None:
            build["dockerfile"] = "Dockerfile"
        _fill_variables_from_environment(build, "args", environment, keep_unset=False)
    _fill_variables_from_environment(service, "environment", environment, keep_unset=True)
    _add_implicit_dependencies(service)
    for volume in list_mounts(service):
        if isinstance(volume, MarkedDict) and isinstance(volume.get("target"), str):
            volume["target"] = posixpath.normpath(volume["target"] or ".")
    image = service.get("image")
    for hook in service.get("pre_start") or ():
        if image:
            hook.setdefault("image", image)


def _fill_variables_from_environment(
    parent: MarkedDict, key: str, environment: Mapping[str, str], *, keep_unset: bool
) -> None:
    """Fill in variables that are listed without a value from the environment."""
    values = parent.get(key)
    if isinstance(values, MarkedDict):
        for name in [name for name, value in values.items() if value is None]:
            if name in environment:
                values[name] = environment[name]
            elif not keep_unset:
                values.drop(name)
    elif isinstance(values, MarkedList):
        kept = MarkedList(values.mark)
        for index, item in enumerate(values):
            if "=" not in item:
                if item in environment:
                    item = f"{item}={environment[item]}"
                elif not keep_unset:
                    continue
            kept.add(item, values.marks[index])
        parent[key] = kept


def _add_implicit_dependencies(service: MarkedDict) -> None:
    depends = service.get("depends_on")
    implied = MarkedDict(None) if depends is None else depends

    def add_dependency(name: str, key: str, restart: bool) -> None:
        if name not in implied:
            mark = service.get_mark(key)
            value: dict[str, Any] = {"condition": "service_started", "required": True}
            implied.put(name, with_marks(value | {"restart": restart}, mark), mark, mark)

    for link in service.get("links") or ():
        parts = link.split(":")
        add_dependency(parts[0] if len(parts) == 2 else link, "links", True)
    for key in _NAMESPACE_KEYS:
        value = service.get(key)
        if isinstance(value, str) and value.startswith(_SERVICE_PREFIX):
            add_dependency(value.removeprefix(_SERVICE_PREFIX), key, True)
    for source in service.get("volumes_from") or ():
        if not source.startswith("container:"):
            add_dependency(source.split(":")[0], "volumes_from", False)
    if implied and depends is None:
        service.put("depends_on", implied, None)
