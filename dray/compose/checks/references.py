"""Validates references between a project's parts, mutually exclusive keys and dependency cycles.

`docker stack deploy` ignores `depends_on`, so working stacks name services of other stacks and have
cycles. `docker compose` refuses both. dray ignores such entries with a warning, but only in a file
that looks written for Swarm and in which no entry can guard a migration.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from dray.addresses import is_ip
from dray.compose.canonical.contents import get_option
from dray.compose.mount_owners import list_mount_owners
from dray.compose.parse.tree import MarkedDict, ProblemCollector, mark_at
from dray.compose.schema.structure import did_you_mean
from dray.compose.types import KeyPath, Position, Problem, format_key_path

_SERVICE_PREFIX: Final = "service:"

_WARNINGS_MAX: Final = 100  # further entries stay, and are refused
_CYCLE_NAMES_SHOWN_MAX: Final = 11
_JOB_MODES: Final = ("replicated-job", "global-job")
# `docker compose` implements the others: `replicas`, `resources` and `restart_policy`.
_SWARM_DEPLOY_KEYS: Final = frozenset(
    {"endpoint_mode", "labels", "mode", "placement", "rollback_config", "update_config"}
)
_PLAIN_DEPENDENCY: Final = {"condition": "service_started", "required": True}


def check_individual_entries(tree: MarkedDict, problems: ProblemCollector) -> None:
    """Validate each entry on its own; the tree is in long syntax and structurally valid."""
    for name, volume in (tree.get("volumes") or {}).items():
        if volume is not None and volume.get("external") is True:
            for key in volume:
                if key not in ("name", "external") and not key.startswith("x-"):
                    path = ("volumes", name, key)
                    problems.add(
                        volume.key_mark(key), path, "cannot be used with an external volume"
                    )
    for section, keys in (
        ("configs", ("file", "environment", "content")),
        ("secrets", ("file", "environment")),
    ):
        for name, entry in (tree.get(section) or {}).items():
            _check_content_source(entry, (section, name), keys, problems)
    for name, service in (tree.get("services") or {}).items():
        _check_service_entries(service, ("services", name), problems)


def _has_command(entry: MarkedDict, path: KeyPath) -> bool:
    return path[0] == "secrets" and get_option(entry, "command") is not None


def _check_content_source(
    entry: MarkedDict, path: KeyPath, keys: tuple[str, ...], problems: ProblemCollector
) -> None:
    given = [key for key in keys if key in entry]
    listed = f"{', '.join(keys[:-1])} or {keys[-1]}"
    if len(given) > 1:
        message = f"has both {given[0]} and {given[1]}"
        problems.add(entry.key_mark(given[1]), path, message, f"set only one of {listed}")
    elif not (given or "driver" in entry or "external" in entry or _has_command(entry, path)):
        if any(
            problems.is_rejected_or_incomplete((*path, key))
            for key in (*keys, "driver", "external")
        ):
            return
        problems.add(entry.mark, path, "has no content", f"set one of {listed}")


def _check_service_entries(service: MarkedDict, path: KeyPath, problems: ProblemCollector) -> None:
    for index, port in enumerate(service.get("ports") or ()):
        address = port.get("host_ip") if isinstance(port, MarkedDict) else None
        if address is not None and not is_ip(address):
            where = (*path, "ports", index, "host_ip")
            problems.add(port.get_mark("host_ip"), where, f"{address!r} is not an address")
        if not isinstance(port, MarkedDict | str):
            where = (*path, "ports", index)
            problems.add(service.get_mark("ports"), where, f"{port} is not a port")
        if isinstance(port, MarkedDict) and "target" not in port:
            _report_missing_target(port, (*path, "ports", index), problems)
    for below, owner in list_mount_owners(service):
        for index, volume in enumerate(owner.get("volumes") or ()):
            if isinstance(volume, MarkedDict) and not volume.get("target"):
                _report_missing_target(volume, (*path, *below, "volumes", index), problems)
    develop = service.get("develop") or {}
    for index, watch in enumerate(develop.get("watch") or ()):
        if watch.get("path") == "":
            where = (*path, "develop", "watch", index, "path")
            problems.add(watch.get_mark("path"), where, "must not be empty")
    parent: Any = service
    for key in ("deploy", "resources", "reservations"):
        parent = (parent or {}).get(key)
    devices = [((*path, "gpus"), service.get("gpus"))]
    devices.append(
        ((*path, "deploy", "resources", "reservations", "devices"), (parent or {}).get("devices"))
    )
    for where, requests in devices:
        for index, device in enumerate(requests or ()):
            if "count" in device and "device_ids" in device:
                mark = device.key_mark("device_ids")
                problems.add(
                    mark, (*where, index), "has both count and device_ids", "set only one of them"
                )


def _report_missing_target(entry: MarkedDict, path: KeyPath, problems: ProblemCollector) -> None:
    if problems.is_rejected_or_incomplete((*path, "target")):
        problems.reject(path)
    else:
        problems.add(entry.mark, path, "is missing the key 'target'")


# ---- the whole project ---------------------------------------------------------------------------


class _ReferenceChecker:
    """One validation pass over a canonical config."""

    def __init__(
        self, config: MarkedDict, disabled: frozenset[str], problems: ProblemCollector
    ) -> None:
        self._config = config
        self._services: Mapping[str, Any] = config["services"]
        self._disabled_services = disabled
        self._problems = problems

    def report_error(
        self, path: KeyPath, message: str, hint: str = "", node: KeyPath | None = None
    ) -> None:
        self._problems.add(mark_at(self._config, path), path, message, hint, node)

    def _is_any_key_discarded(self, path: KeyPath, *keys: str) -> bool:
        """Return whether one of the keys of what is at a path was refused."""
        return any(self._problems.is_rejected_or_incomplete((*path, key)) for key in keys)

    def check_service(self, name: str, service: MarkedDict) -> None:
        path: KeyPath = ("services", name)
        is_empty = not (service.get("image") or service.get("provider") or "build" in service)
        if is_empty and not self._is_any_key_discarded(path, "image", "provider", "build"):
            message = "has neither an image nor a build"
            self.report_error(path, message, "add `image:` or `build:`", (*path, "image"))
        self._check_build(service.get("build") or MarkedDict(None), service, (*path, "build"))
        self._check_references(name, service, path)
        self._check_replicas_and_resources(service, path)
        self._check_duplicate_mount_targets(service, path)
        test = (service.get("healthcheck") or {}).get("test")
        where: KeyPath = (*path, "healthcheck", "test")
        has_valid_prefix = not test or test[0] in ("CMD", "CMD-SHELL", "NONE")
        if not has_valid_prefix and self._problems.has_no_rejections(where):
            self.report_error(
                where, "must start with CMD, CMD-SHELL or NONE", "or write it as a single string"
            )
        for index, watch in enumerate((service.get("develop") or {}).get("watch") or ()):
            where = (*path, "develop", "watch", index)
            needs_target = watch["action"] not in ("rebuild", "restart")
            if (
                needs_target
                and not watch.get("target")
                and not self._is_any_key_discarded(where, "target")
            ):
                self.report_error(where, f"the action {watch['action']} needs a target")

    def _check_build(self, build: MarkedDict, service: MarkedDict, path: KeyPath) -> None:
        if build.get("dockerfile") and build.get("dockerfile_inline"):
            self.report_error((*path, "dockerfile_inline"), "cannot be combined with dockerfile")
        for key, context in (build.get("additional_contexts") or {}).items():
            if context.startswith(_SERVICE_PREFIX):
                target = context.removeprefix(_SERVICE_PREFIX)
                where = (*path, "additional_contexts", key)
                if target not in self._services:
                    self._report_undefined(where, "service", target, self._services)
                elif "build" not in self._services[target] and not self._is_any_key_discarded(
                    ("services", target), "build"
                ):
                    self.report_error(where, f"service {target!r} has no `build:`")
        platforms = build.get("platforms")
        platform = service.get("platform")
        is_intact = self._problems.has_no_rejections((*path, "platforms"))
        if platforms and platform and platform not in platforms and is_intact:
            message = f"must include the service's platform {platform!r}"
            self.report_error((*path, "platforms"), message)
        self._check_file_references(build, "secrets", "secret", path)

    def _report_undefined(self, path: KeyPath, kind: str, name: str, known: Iterable[str]) -> None:
        if kind == "service" and name in self._disabled_services:
            message = f"service {name!r} is not enabled: none of its profiles is active"
            self.report_error(path, message, "activate it with --profile")
            return
        if self._problems.is_rejected_or_incomplete((f"{kind}s", name)):
            self._problems.reject(path)  # the target was rejected, which is already reported
            return
        hint = did_you_mean(name, known) or (f"define it under `{kind}s:`" if kind else "")
        self.report_error(path, f"there is no {kind} {name!r}", hint)

    def _check_file_references(
        self, parent: MarkedDict, key: str, kind: str, path: KeyPath
    ) -> None:
        known = self._config.get(key) or {}
        for index, mount in enumerate(parent.get(key) or ()):
            if mount.get("source") not in known:
                self._report_undefined((*path, key, index), kind, mount.get("source", ""), known)

    def _check_references(self, name: str, service: MarkedDict, path: KeyPath) -> None:
        networks = service.get("networks") or {}
        mode = service.get("network_mode", "")
        if mode and networks:
            self.report_error((*path, "network_mode"), "cannot be combined with networks")
        for section, kind in (("networks", "network"), ("models", "model")):
            known = self._config.get(section) or {}
            for key in service.get(section) or ():
                if key not in known:
                    self._report_undefined((*path, section, key), kind, key, known)
        self._check_file_references(service, "configs", "config", path)
        self._check_file_references(service, "secrets", "secret", path)
        volumes = self._config.get("volumes") or {}
        for below, owner in list_mount_owners(service):
            for index, mount in enumerate(owner.get("volumes") or ()):
                source, where = mount.get("source"), (*path, *below, "volumes", index)
                if mount["type"] == "volume" and source and source not in volumes:
                    self._report_undefined(where, "volume", source, volumes)
        for key, dependency in (service.get("depends_on") or {}).items():
            is_optional = key in self._disabled_services and not dependency["required"]
            if key not in self._services and not is_optional:
                others = (service for service in self._services if service != name)
                self._report_undefined((*path, "depends_on", key), "service", key, others)

    def _check_replicas_and_resources(self, service: MarkedDict, path: KeyPath) -> None:
        deploy = service.get("deploy")
        scale = service.get("scale")
        replicas = None if deploy is None else deploy.get("replicas")
        if scale is not None and replicas is not None and scale != replicas:
            self.report_error((*path, "scale"), f"is {scale}, but deploy.replicas is {replicas}")
        for key, value in (("scale", scale), ("deploy", replicas)):
            if value is not None and value < 0:
                where = (*path, key) if key == "scale" else (*path, "deploy", "replicas")
                self.report_error(where, f"must be 0 or more, not {value}")
        resources = {} if deploy is None else deploy["resources"]
        for key, parent, inner in (
            ("cpus", "limits", "cpus"),
            ("mem_limit", "limits", "memory"),
            ("mem_reservation", "reservations", "memory"),
            ("pids_limit", "limits", "pids"),
        ):
            if (
                service.get(key)
                and parent in resources
                and resources[parent].get(inner) != service[key]
            ):
                message = f"differs from deploy.resources.{parent}.{inner}"
                self.report_error((*path, key), message, "set only one of them")

    def _check_duplicate_mount_targets(self, service: MarkedDict, path: KeyPath) -> None:
        taken: dict[str, KeyPath] = {}
        targets: list[tuple[KeyPath, str]] = [
            ((*path, "tmpfs", index), entry.partition(":")[0])
            for index, entry in enumerate(service.get("tmpfs") or ())
        ]
        targets += [
            ((*path, "volumes", index), mount.get("target", ""))
            for index, mount in enumerate(service.get("volumes") or ())
        ]
        for where, target in targets:
            if target in taken:
                other = format_key_path(taken[target][2:])
                self.report_error(where, f"{target} is already mounted by {other}")
            taken[target] = where

    def check_dependency_cycles(self) -> None:
        """Report cycles of dependencies, each once."""
        for cycle in find_cycles(self._services):
            path = ("services", cycle[-2], "depends_on", cycle[-1])
            self.report_error(path, describe_cycle(cycle))


def check_project_references(
    config: MarkedDict, disabled: frozenset[str], problems: ProblemCollector
) -> None:
    """Check references between the parts of a project.

    Args:
        config: The canonical config, enabled services only.
        disabled: Services that no active profile enables.
    """
    check = _ReferenceChecker(config, disabled, problems)
    for name, service in config["services"].items():
        check.check_service(name, service)
    for name, secret in (config.get("secrets") or {}).items():
        path: KeyPath = ("secrets", name)
        sources = ("external", "file", "environment")
        if not _has_command(secret, path) and not any(
            secret.get(key) or problems.is_rejected_or_incomplete((*path, key)) for key in sources
        ):
            check.report_error(path, "has no content", "set one of file or environment")
    check.check_dependency_cycles()


def find_cycles(services: Mapping[str, MarkedDict]) -> Iterator[list[str]]:
    """Yield cycles such as `[a, b, a]`; without the last step of each, none would remain."""
    graph = {
        name: sorted(other for other in service.get("depends_on") or () if other in services)
        for name, service in services.items()
    }
    visited: set[str] = set()
    for start in sorted(graph):
        path = {} if start in visited else {start: iter(graph[start])}
        while path:
            name = next(reversed(path))
            step = next(path[name], None)
            if step is None:
                del path[name]
                visited.add(name)
            elif step in path:
                names = list(path)
                yield [*names[names.index(step) :], step]
            elif step not in visited:
                path[step] = iter(graph[step])


def describe_cycle(cycle: Sequence[str]) -> str:
    """Return the message for a cycle; a long one is shortened."""
    if len(cycle) > _CYCLE_NAMES_SHOWN_MAX:
        cycle = [*cycle[: _CYCLE_NAMES_SHOWN_MAX - 1], "…", cycle[-1]]
    return f"services depend on one another in a cycle: {' -> '.join(cycle)}"


def drop_unmeetable_dependencies(tree: MarkedDict) -> list[Problem]:
    """Drop a stack's dependencies on undefined services and in cycles; return the warnings.

    Args:
        tree: The merged files in long syntax. Implied dependencies, such as that of
            `network_mode: service:…`, must not be filled in yet: they are never dropped.
    """
    services = tree.get("services") or {}
    if not _is_written_for_swarm(tree) or any(map(_may_guard_migration, services.values())):
        return []
    dropped = itertools.chain(_drop_undefined(services), _drop_cycles(services))
    return list(itertools.islice(dropped, _WARNINGS_MAX))


def _is_written_for_swarm(tree: MarkedDict) -> bool:
    """Return whether a file has a `deploy:` key or a network driver that only Swarm implements."""
    services, networks = tree.get("services") or {}, tree.get("networks") or {}
    deploy_keys = {key for service in services.values() for key in service.get("deploy") or ()}
    return not _SWARM_DEPLOY_KEYS.isdisjoint(deploy_keys) or any(
        network and network.get("driver") == "overlay" for network in networks.values()
    )


def _may_guard_migration(service: MarkedDict) -> bool:
    """Return whether a service is or has a job, or uses a condition, which Swarm would refuse."""
    dependencies = (service.get("depends_on") or {}).values()
    return (
        (service.get("deploy") or {}).get("mode") in _JOB_MODES
        or bool(service.get("pre_start"))
        or any(dependency != _PLAIN_DEPENDENCY for dependency in dependencies)
    )


def _drop_undefined(services: Mapping[str, MarkedDict]) -> Iterator[Problem]:
    undefined = [
        (name, other)
        for name, service in services.items()
        for other in service.get("depends_on") or ()
        if other not in services
    ]
    for name, other in undefined:
        suggestion = did_you_mean(other, (known for known in services if known != name))
        message = f"there is no service {other!r} in this stack, so {name} does not wait for it"
        hint = suggestion or "Swarm ignores depends_on; remove the entry"
        warning = _build_warning(services, name, other, message, hint)
        services[name]["depends_on"].drop(other)
        yield warning


def _drop_cycles(services: Mapping[str, MarkedDict]) -> Iterator[Problem]:
    """Drop every step of each cycle: any order could make one wait for a service that needs it."""
    for cycle in find_cycles(services):
        message = f"{describe_cycle(cycle)}; they do not wait for each other"
        hint = "Swarm ignores depends_on; remove one of these entries to order the others"
        warning = _build_warning(services, cycle[-2], cycle[-1], message, hint)
        for name, other in itertools.pairwise(cycle):
            services[name]["depends_on"].drop(other)
        yield warning


def _build_warning(
    services: Mapping[str, MarkedDict], name: str, other: str, message: str, hint: str
) -> Problem:
    mark = services[name]["depends_on"].get_mark(other)
    path = format_key_path(("services", name, "depends_on", other))
    return Problem(Position(*mark) if mark else None, path, message, hint)
