"""Rewrites references to containers and to Docker's built-in networks in terms of services.

A cluster has no named containers, and Docker's built-in networks are local to a node. So
`container:NAME` becomes a service of the file, `volumes_from` that service's mounts, an external
network `host` the node's network namespace, `bridge` a network of the project, and
`network_mode: NAME` the network of that name.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from dray.compose.types import KeyPath

_ServiceConfig: TypeAlias = dict[str, Any]

_CONTAINER_PREFIX: Final = "container:"
_NAMESPACE_SHARING_KEYS: Final = ("network_mode", "ipc", "pid")
_BRIDGE_NETWORK: Final = "bridge"
_BRIDGE_NETWORK_MODES: Final = (_BRIDGE_NETWORK, "default")  # as a `network_mode`
_BUILTIN_NETWORKS: Final = ("host", "none", _BRIDGE_NETWORK)  # the networks that every engine has
_DOCKER_SOCKET_PATH: Final = "/var/run/docker.sock"
_INHERITED_MOUNTS_MAX: Final = (
    200_000  # services and mounts that `volumes_from` goes through, in all
)
_REWRITTEN_KEYS: Final = frozenset({*_NAMESPACE_SHARING_KEYS, "volumes_from", "use_api_socket"})


@dataclass(slots=True)
class RewriteResult:
    """A canonical config in terms of services.

    Attributes:
        config: The config; what did not change is shared with the one before.
        warnings: What has no effect: where, and why.
        errors: What no cluster can do: where, why, and what to write.
    """

    config: dict[str, Any]
    warnings: list[tuple[KeyPath, str]] = field(default_factory=list)
    errors: list[tuple[KeyPath, str, str]] = field(default_factory=list)


def rewrite_references(config: Mapping[str, Any]) -> RewriteResult:
    """Rewrite a canonical config in terms of services. Never raises for its content."""
    result = RewriteResult(dict(config))
    services = config.get("services")
    if not isinstance(services, dict):
        return result
    builtin_networks = _builtin_networks(config)
    bridges = [key for key, name in builtin_networks.items() if name == _BRIDGE_NETWORK]
    for key in bridges:
        del builtin_networks[key]
    rewriter = _ReferenceRewriter(str(config.get("name") or ""), services, builtin_networks, result)
    rewriter.bridge_network_key = bridges[0] if bridges else _BRIDGE_NETWORK
    rewritten_keys = _REWRITTEN_KEYS | {"networks"} if builtin_networks else _REWRITTEN_KEYS
    result.config["services"] = {
        name: service
        if not isinstance(service, dict) or rewritten_keys.isdisjoint(service)
        else rewriter.rewrite_service(name, service)
        for name, service in services.items()
    }
    if rewriter.uses_bridge_network or bridges:
        bridge_network = {"name": f"{rewriter.project_name}_{_BRIDGE_NETWORK}"}
        networks = {
            rewriter.bridge_network_key: bridge_network,
            **_as_mapping(config.get("networks")),
        }
        result.config["networks"] = networks | dict.fromkeys(bridges, bridge_network)
    if rewriter.implied_external_networks:
        result.config["networks"] = rewriter.implied_external_networks | _as_mapping(
            result.config.get("networks")
        )
    return result


def _builtin_networks(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the names of external networks that are Docker's built-in ones, by their keys."""
    networks = config.get("networks")
    return {
        key: network["name"]
        for key, network in (networks.items() if isinstance(networks, dict) else ())
        if isinstance(network, dict)
        and network.get("external")
        and network.get("name") in _BUILTIN_NETWORKS
    }


class _ReferenceRewriter:
    """The services of a project while they are rewritten."""

    def __init__(
        self,
        name: str,
        services: Mapping[str, Any],
        builtin_networks: dict[str, str],
        result: RewriteResult,
    ) -> None:
        self.project_name = name
        self.bridge_network_key = _BRIDGE_NETWORK
        self.uses_bridge_network = False
        self.implied_external_networks: dict[
            str, dict[str, object]
        ] = {}  # networks that only `network_mode` names
        networks = result.config.get("networks")
        self._network_keys_by_name: dict[str, str] = {
            str(network.get("name")): key
            for key, network in (networks.items() if isinstance(networks, dict) else ())
            if isinstance(network, dict)
        }
        self._services = services
        self._builtin_networks_by_key = builtin_networks
        self._result = result
        self._inherited_mount_count = 0
        self._services_by_container_name: dict[str, str] = {}
        for key, service in services.items():
            container_name = service.get("container_name") if isinstance(service, dict) else None
            # Without a name: what Docker Compose calls it, today and before version 2.
            for container in (
                (container_name,) if container_name else (f"{name}-{key}-1", f"{name}_{key}_1")
            ):
                self._services_by_container_name.setdefault(str(container), key)

    def rewrite_service(self, name: str, original: _ServiceConfig) -> _ServiceConfig:
        """Return one service in terms of the others."""
        service = dict(original)
        for key in _NAMESPACE_SHARING_KEYS:
            self._rewrite_container_mode(name, service, key)
        if service.get("network_mode") in _BRIDGE_NETWORK_MODES:
            del service["network_mode"]
            service["networks"] = {self.bridge_network_key: None}
            self.uses_bridge_network = True
        elif (mode := service.get("network_mode")) and _is_network_name(mode):
            del service["network_mode"]
            service["networks"] = {self._ensure_network_key(mode): None}
        self._rewrite_builtin_networks(name, service)
        if isinstance(service.get("volumes_from"), list):
            self._rewrite_volumes_from(name, service)
        if service.pop("use_api_socket", False) is True:
            _add_mounts(
                service,
                [{"type": "bind", "source": _DOCKER_SOCKET_PATH, "target": _DOCKER_SOCKET_PATH}],
            )
        return service

    def _ensure_network_key(self, network: str) -> str:
        """Return the key of a network, declaring it as external if the file does not have it."""
        if network not in self._network_keys_by_name:
            key = network
            while key in self._network_keys_by_name.values():
                key += "_"
            self.implied_external_networks[key] = {"name": network, "external": True}
            self._network_keys_by_name[network] = key
        return self._network_keys_by_name[network]

    def _rewrite_container_mode(self, name: str, service: _ServiceConfig, key: str) -> None:
        """Rewrite `container:NAME` to `service:NAME`, and depend on that service."""
        mode = service.get(key)
        if not isinstance(mode, str) or not mode.startswith(_CONTAINER_PREFIX):
            return
        other = self._services_by_container_name.get(mode.removeprefix(_CONTAINER_PREFIX))
        if other is None:
            return  # the table of keys reports it
        if other == name:
            path = ("services", name, key)
            hint = f"name another service, or remove {key}"
            self._result.errors.append((path, "refers to the container itself", hint))
            del service[key]
            return
        service[key] = f"service:{other}"
        depends = dict(_as_mapping(service.get("depends_on")))
        if other not in depends and not self._depends_on(other, name):
            depends[other] = {"condition": "service_started", "restart": True, "required": True}
            service["depends_on"] = depends

    def _depends_on(self, name: str, other: str) -> bool:
        """Return whether a service depends on another, directly or indirectly."""
        seen, pending = {name}, [name]
        while pending:
            dependencies = _as_mapping(
                _as_mapping(self._services.get(pending.pop())).get("depends_on")
            )
            pending += [dependency for dependency in dependencies if dependency not in seen]
            seen.update(dependencies)
        return other in seen

    def _rewrite_builtin_networks(self, name: str, service: _ServiceConfig) -> None:
        """Rewrite an external network `host` or `none` to the matching `network_mode`."""
        networks = service.get("networks")
        if not isinstance(networks, dict):
            return
        builtin = [key for key in networks if key in self._builtin_networks_by_key]
        if not builtin:
            return
        others = {
            key: value
            for key, value in networks.items()
            if key not in self._builtin_networks_by_key
        }
        if others:
            service["networks"] = others
            self._result.warnings += [
                (
                    ("services", name, "networks", key),
                    "has no effect: it cannot be combined with other networks",
                )
                for key in builtin
            ]
        else:
            del service["networks"]
            service["network_mode"] = self._builtin_networks_by_key[builtin[0]]

    def _rewrite_volumes_from(self, name: str, service: _ServiceConfig) -> None:
        """Replace `volumes_from` with the mounts of those services."""
        for index, entry in enumerate(service.pop("volumes_from")):
            path = ("services", name, "volumes_from", index)
            source, _, mode = str(entry).removeprefix(_CONTAINER_PREFIX).partition(":")
            is_container = str(entry).startswith(_CONTAINER_PREFIX)
            other = self._services_by_container_name.get(source) if is_container else source
            if other is None or other not in self._services or other == name:
                message = "dray does not manage this container"
                self._result.errors.append((path, message, "use a service from this file"))
                continue
            mounts = self._collect_inherited_mounts(other, name)
            if self._inherited_mount_count > _INHERITED_MOUNTS_MAX:
                message = f"the project inherits more than {_INHERITED_MOUNTS_MAX:,} mounts"
                self._result.errors.append((path, message, "mount volumes by name"))
                return
            if not mounts or not all(mount.get("source") for mount in mounts):
                message = f"{other} shares an anonymous volume, which no other service can mount"
                hint = "define it under `volumes:`, and mount it in both services"
                self._result.errors.append((path, message, hint))
                continue
            is_read_only = "ro" in mode.split(",")
            _add_mounts(
                service,
                [mount | {"read_only": True} if is_read_only else mount for mount in mounts],
            )

    def _collect_inherited_mounts(self, name: str, inheritor: str) -> list[dict[str, Any]]:
        """Return the volumes and binds of a service, including those from its `volumes_from`."""
        result: dict[object, dict[str, Any]] = {}  # by target; the first one wins
        seen, pending = {inheritor}, [(name, False)]
        while pending and self._inherited_mount_count <= _INHERITED_MOUNTS_MAX:
            name, is_read_only = pending.pop()
            if name in seen:
                continue
            seen.add(name)
            service = _as_mapping(self._services.get(name))
            volumes, sources = (
                _as_list(service.get("volumes")),
                _as_list(service.get("volumes_from")),
            )
            self._inherited_mount_count += 1 + len(volumes) + len(sources)
            for mount in map(_as_mapping, volumes):
                if mount.get("type") in ("bind", "volume"):
                    copy = mount | {"read_only": True} if is_read_only else dict(mount)
                    result.setdefault(mount.get("target"), copy)
            for entry in reversed(sources):
                source, _, mode = str(entry).removeprefix(_CONTAINER_PREFIX).partition(":")
                if str(entry).startswith(_CONTAINER_PREFIX):
                    source = self._services_by_container_name.get(source, "")
                pending.append((source, is_read_only or "ro" in mode.split(",")))
        return list(result.values())


def _as_mapping(value: object) -> dict[str, Any]:
    """Return the value if it is a mapping, else an empty one; errors are reported elsewhere."""
    return value if isinstance(value, dict) else {}


def _as_list(value: object) -> list[Any]:
    """Return the value if it is a list, else an empty one; errors are reported elsewhere."""
    return value if isinstance(value, list) else []


def _is_network_name(mode: object) -> bool:
    """Return whether a `network_mode` is the name of a network."""
    return isinstance(mode, str) and ":" not in mode and mode not in _BUILTIN_NETWORKS


def _add_mounts(service: _ServiceConfig, mounts: list[dict[str, Any]]) -> None:
    """Add mounts to a service, whose own ones win."""
    existing = _as_list(service.get("volumes"))
    taken = {mount.get("target") for mount in existing if isinstance(mount, dict)}
    service["volumes"] = [
        *existing,
        *(mount for mount in mounts if mount.get("target") not in taken),
    ]
