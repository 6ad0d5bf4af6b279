"""Builds the requests that create Compose's containers and networks again. Pure."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Mapping
from typing import Any, Final

from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.volumes.journals.core import JOURNAL_SUFFIXES

_BUILT_IN_NETWORKS: Final = frozenset({"bridge", "host", "none"})
_ANONYMOUS_NAME: Final = re.compile(r"[0-9a-f]{64}")
_NAMESPACE_KEYS: Final = ("NetworkMode", "PidMode", "IpcMode")
_ENDPOINT_KEYS: Final = ("IPAMConfig", "Links", "DriverOpts", "GwPriority", "MacAddress")
_NETWORK_KEYS: Final = (
    *("Name", "Driver", "EnableIPv4", "EnableIPv6", "IPAM"),
    *("Internal", "Attachable", "Options", "Labels"),
)
# The engine provides these for each container.
_ENGINE_PATHS: Final = (
    *("/.dockerenv", "/dev", "/proc", "/sys", "/sbin/docker-init"),
    *("/etc/hostname", "/etc/hosts", "/etc/resolv.conf"),
)
_LINKS_MAX: Final = 40  # in one path, as in Linux


def list_networks(container: EngineJson) -> dict[str, EngineJson]:
    """Return the endpoints of a listed or inspected container, by user-defined network."""
    endpoints = (container.get("NetworkSettings") or {}).get("Networks") or {}
    return {name: value for name, value in endpoints.items() if name not in _BUILT_IN_NETWORKS}


def list_volumes(details: EngineJson) -> dict[str, EngineJson]:
    """Return a container's volume mounts, by volume."""
    return {m["Name"]: m for m in details.get("Mounts") or () if m.get("Type") == "volume"}


def list_anonymous_volumes(details: EngineJson) -> list[str]:
    """Return the volumes that the engine has created for a container."""
    return [name for name in list_volumes(details) if _ANONYMOUS_NAME.fullmatch(name)]


def list_covered_paths(details: EngineJson, links: Mapping[str, str]) -> list[str]:
    """Return the paths at and below which a container's saved files must not be unpacked.

    The engine unpacks into the mounts too, so a mount point would give its volume another owner.
    The journal beside a mounted database is outdated once a task has written to that.

    Args:
        links: The targets of the container's symbolic links, by path.
    """
    targets = [mount["Destination"] for mount in details.get("Mounts") or ()]
    targets += details["HostConfig"].get("Tmpfs") or ()
    resolved = [_resolve(path, links) for path in (*targets, *_ENGINE_PATHS)]
    suffixes = ("", "-shm", *JOURNAL_SUFFIXES)
    return sorted({path + suffix for path in resolved for suffix in suffixes})


def _resolve(path: str, links: Mapping[str, str]) -> str:
    resolved, parts, count = "/", path.split("/"), 0
    while parts:
        step = posixpath.normpath(posixpath.join(resolved, parts.pop(0)))
        if step in links and (count := count + 1) <= _LINKS_MAX:
            parts[:0] = links[step].split("/")
            step = "/" if links[step].startswith("/") else resolved
        resolved = step
    return resolved


def is_covered(path: str, covered_paths: Collection[str]) -> bool:
    """Return whether a path is one of `list_covered_paths`, or below one."""
    return any(path == other or path.startswith(f"{other}/") for other in covered_paths)


def build_container_request(
    details: EngineJson, image: str, successors: Mapping[str, str]
) -> tuple[EngineJson, dict[str, EngineJson]]:
    """Return the body that creates a container again, and the endpoints to connect afterwards.

    Args:
        successors: What now stands for the ids and temporary names of the project's containers.
    """
    config, host = {**details["Config"], "Image": image}, dict(details["HostConfig"])

    def follow(text: str) -> str:  # as in "container:ID", "ID:ro" and "/NAME:/NAME/ALIAS"
        return re.sub(r"[^:/]+", lambda word: successors.get(word[0], word[0]), text)

    host |= {key: follow(host[key]) for key in _NAMESPACE_KEYS if host.get(key)}
    host |= {key: list(map(follow, host.get(key) or ())) for key in ("VolumesFrom", "Links")}
    host["Mounts"] = _name_anonymous_volumes(details)
    mode, short_id = host.get("NetworkMode") or "", details["Id"][:12]
    is_joining = mode.startswith("container:")
    # A program that asks Docker about itself needs the id of its new container.
    asks_docker = any(m["Source"].endswith("/docker.sock") for m in details.get("Mounts") or ())
    is_own_id = config.get("Hostname") == short_id
    if is_joining or host.get("UTSMode") == "host" or (asks_docker and is_own_id):
        config["Hostname"] = ""
    if is_joining:  # the engine refuses them, although it has added those of the image
        config["ExposedPorts"] = None
    endpoints: dict[str, EngineJson] = {}
    for name, endpoint in list_networks(details).items():
        aliases = [alias for alias in endpoint.get("Aliases") or () if alias != short_id]
        kept = {key: endpoint[key] for key in _ENDPOINT_KEYS if endpoint.get(key)}
        endpoints[name] = {**kept, "Aliases": aliases}
        if mode == endpoint.get("NetworkID"):
            host["NetworkMode"] = mode = name
    # Before Docker 25, a container is created with one network.
    first = {mode: endpoints.pop(mode)} if mode in endpoints else {}
    return {**config, "HostConfig": host, "NetworkingConfig": {"EndpointsConfig": first}}, endpoints


def _name_anonymous_volumes(details: EngineJson) -> list[EngineJson]:
    """Return a container's `Mounts` with the volumes that the engine would otherwise replace."""
    host = details["HostConfig"]
    mounts: dict[str, Any] = {posixpath.normpath(m["Target"]): m for m in host.get("Mounts") or ()}
    bound = {posixpath.normpath(b.split(":")[1]) for b in host.get("Binds") or () if ":" in b}
    for mount in details.get("Mounts") or ():
        target = posixpath.normpath(mount["Destination"])
        if mount.get("Type") == "volume" and target not in bound:
            new = {"Type": "volume", "Target": target, "ReadOnly": not mount.get("RW")}
            mounts[target] = {**mounts.get(target, new), "Source": mount["Name"]}
    return list(mounts.values())


def build_network_request(details: EngineJson, *, has_subnets: bool) -> EngineJson:
    """Return the body that creates a network again."""
    body = {key: details[key] for key in _NETWORK_KEYS if key in details}
    if not has_subnets:
        body["IPAM"] = {**(body.get("IPAM") or {}), "Config": []}
    return {**body, "CheckDuplicate": True}
