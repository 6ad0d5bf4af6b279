"""Expands Compose short syntax (ports, volumes and so on) to long syntax, and fills in defaults.

Only what has the expected type is touched: the structural check reports the rest.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from dray.compose.canonical.short_syntax import (
    ShortSyntaxError,
    parse_device,
    parse_ports,
    parse_volume,
)
from dray.compose.mount_owners import list_mount_owners, list_mounts
from dray.compose.parse.scalars import format_scalar
from dray.compose.parse.tree import MarkedDict, MarkedList, ProblemCollector, with_marks
from dray.compose.session import LoadSession
from dray.compose.types import KeyPath

SERVICE_PORTS_MAX: Final = 50_000  # ports of one service, with its ranges written out
_BUDGET_VALUES_PER_PORT: Final = (
    3  # values that a port of a range counts as: 65,535 ports fit a project
)
_SERVICE_STARTED: Final = "service_started"


def expand_short_syntax(session: LoadSession, tree: MarkedDict) -> None:
    """Expand short syntax to long syntax, in place.

    In files that are not interpolated, what cannot be read is left alone.

    Raises:
        Refused: Port ranges make the project too large.
    """
    services = tree.get("services")
    if isinstance(services, MarkedDict):
        for name, service in services.items():
            if isinstance(service, MarkedDict):
                expand_service_syntax(session, service, name)
    for section in ("volumes", "networks", "secrets", "configs"):
        resources = tree.get(section)
        for name, resource in resources.items() if isinstance(resources, MarkedDict) else ():
            if isinstance(resource, MarkedDict):
                _expand_external(resource, (section, name), session.problems)


def expand_service_syntax(session: LoadSession, service: MarkedDict, name: str) -> None:
    """Expand the short syntax of one service, in place."""
    path: KeyPath = ("services", name)
    problems = session.problems if session.request.interpolate else ProblemCollector()
    _expand_build(service)
    _wrap_strings_in_lists(service, "label_file", "dns")
    _names_to_map(service, "networks")
    _names_to_map(service, "models")
    _expand_depends_on(service)
    _expand_env_files(service)
    _expand_gpus(service)
    for key in ("secrets", "configs"):
        _expand_string_items(service, key, _expand_file_mount, path, problems)
    _expand_string_items(service, "devices", parse_device, path, problems)
    for below, owner in list_mount_owners(service):
        _expand_string_items(owner, "volumes", parse_volume, (*path, *below), problems)
    _expand_ports(session, service, path, problems)
    develop = service.get("develop")
    watches = develop.get("watch") if isinstance(develop, MarkedDict) else None
    for watch in watches if isinstance(watches, MarkedList) else ():
        if isinstance(watch, MarkedDict):
            _wrap_strings_in_lists(watch, "ignore", "include")
    if isinstance(service.get("extends"), str):
        mark = service.get_mark("extends")
        service.put("extends", with_marks({"service": service["extends"]}, mark), mark)
    dns = service.get("dns")
    if isinstance(dns, MarkedList):
        kept = [index for index, server in enumerate(dns) if server not in (None, "")]
        marks = [dns.marks[index] for index in kept]
        dns[:] = [dns[index] for index in kept]
        dns.marks = marks


def _expand_build(service: MarkedDict) -> None:
    build = service.get("build")
    mark = service.get_mark("build")
    if isinstance(build, str):
        build = MarkedDict(mark)
        build.put("context", service["build"], mark, mark)
        service["build"] = build
    if not isinstance(build, MarkedDict):
        return
    for key in ("provenance", "sbom"):
        if isinstance(build.get(key), bool):
            build[key] = format_scalar(build[key])
    _expand_string_items(build, "secrets", _expand_file_mount, (), ProblemCollector())
    contexts = build.get("additional_contexts")
    if isinstance(contexts, MarkedList) and all(
        isinstance(item, str) and "=" in item for item in contexts
    ):
        _pairs_to_map(build, "additional_contexts")
    ssh = build.get("ssh")
    if isinstance(ssh, MarkedList) and all(isinstance(item, str) for item in ssh):
        _pairs_to_map(build, "ssh")


def _pairs_to_map(parent: MarkedDict, key: str) -> None:
    items: MarkedList = parent[key]
    result = MarkedDict(items.mark)
    for index, item in enumerate(items):
        name, separator, value = item.partition("=")
        mark = items.get_mark(index)
        result.put(name, value if separator else None, mark, mark)
    parent[key] = result


def _wrap_strings_in_lists(parent: MarkedDict, *keys: str) -> None:
    for key in keys:
        if isinstance(parent.get(key), str):
            mark = parent.get_mark(key)
            items = MarkedList(mark)
            items.add(parent[key], mark)
            parent[key] = items


def _names_to_map(service: MarkedDict, key: str) -> None:
    names = service.get(key)
    if isinstance(names, MarkedList) and all(isinstance(name, str) for name in names):
        result = MarkedDict(names.mark)
        for index, name in enumerate(names):
            result.put(name, None, names.get_mark(index), names.get_mark(index))
        service[key] = result


def _expand_depends_on(service: MarkedDict) -> None:
    depends = service.get("depends_on")
    if isinstance(depends, MarkedList) and all(isinstance(name, str) for name in depends):
        result = MarkedDict(depends.mark)
        for index, name in enumerate(depends):
            mark = depends.get_mark(index)
            result.put(
                name,
                with_marks({"condition": _SERVICE_STARTED, "required": True}, mark),
                mark,
                mark,
            )
        service["depends_on"] = result
    elif isinstance(depends, MarkedDict):
        for dependency in depends.values():
            if isinstance(dependency, MarkedDict):
                dependency.setdefault("condition", _SERVICE_STARTED)
                dependency.setdefault("required", True)


def _expand_env_files(service: MarkedDict) -> None:
    _wrap_strings_in_lists(service, "env_file")
    files = service.get("env_file")
    if not isinstance(files, MarkedList):
        return
    for index, file in enumerate(files):
        if isinstance(file, str):
            files[index] = with_marks({"path": file, "required": True}, files.get_mark(index))
        elif isinstance(file, MarkedDict):
            file.setdefault("required", True)


def _expand_gpus(service: MarkedDict) -> None:
    if service.get("gpus") == "all":
        mark = service.get_mark("gpus")
        service["gpus"] = with_marks([{"count": "all"}], mark)


def _expand_file_mount(source: str) -> dict[str, Any]:
    return {"source": source}


def _expand_string_items(
    parent: MarkedDict,
    key: str,
    parse: Callable[[str], dict[str, Any]],
    path: KeyPath,
    problems: ProblemCollector,
) -> None:
    """Replace each string in a list with its parsed form."""
    items = parent.get(key)
    if not isinstance(items, MarkedList):
        return
    for index, item in enumerate(items):
        if isinstance(item, str):
            mark = items.get_mark(index)
            try:
                items[index] = with_marks(parse(item), mark)
            except ShortSyntaxError as error:
                problems.add(mark, (*path, key, index), str(error))


def _expand_ports(
    session: LoadSession, service: MarkedDict, path: KeyPath, problems: ProblemCollector
) -> None:
    ports = service.get("ports")
    if not isinstance(ports, MarkedList):
        return
    result = MarkedList(ports.mark)
    for index, item in enumerate(ports):
        mark = ports.marks[index]
        if isinstance(item, bool) or not isinstance(item, str | int):
            result.add(item, mark)
            continue
        try:
            parsed = parse_ports(str(item))
            if len(result) + len(parsed) > SERVICE_PORTS_MAX:
                raise ShortSyntaxError(f"the service has more than {SERVICE_PORTS_MAX:,} ports")
            session.charge_size_budget(
                _BUDGET_VALUES_PER_PORT * (len(parsed) - 1), mark, (*path, "ports")
            )
            for port in parsed:
                result.add(with_marks(port, mark or ports.mark), mark)
        except ShortSyntaxError as error:
            node = (*path, "ports", len(result))  # of the list that is being made
            problems.add(ports.get_mark(index), (*path, "ports", index), str(error), node=node)
            result.add(item, mark)
    service["ports"] = result


def _expand_external(resource: MarkedDict, path: KeyPath, problems: ProblemCollector) -> None:
    external = resource.get("external")
    if not isinstance(external, MarkedDict):
        return
    mark = resource.get_mark("external")
    resource.put("external", True, mark)
    name = external.get("name")
    if name is None:
        return
    if "name" in resource and resource["name"] != name:
        message = "name and external.name are not the same"
        problems.add(
            external.get_mark("name"), (*path, "external", "name"), message, "use only name"
        )
    resource.put("name", name, external.get_mark("name"), external.key_marks.get("name"))


# ---- defaults ------------------------------------------------------------------------------------


def fill_defaults(tree: MarkedDict) -> None:
    """Fill in what long syntaxes may leave out, in place; the tree is structurally sound."""
    for service in (tree.get("services") or {}).values():
        build = service.get("build")
        if build is not None and "context" not in build:
            build["context"] = "."
        for secret in service.get("secrets") or ():
            secret.setdefault("target", f"/run/secrets/{secret.get('source')}")
        for port in service.get("ports") or ():
            if isinstance(port, MarkedDict):
                port.setdefault("protocol", "tcp")
                port.setdefault("mode", "ingress")
        for volume in list_mounts(service):
            bind = volume.get("bind") if isinstance(volume, MarkedDict) else None
            if bind is not None:
                bind.setdefault("create_host_path", True)
        for device in (*_reserved_devices(service), *(service.get("gpus") or ())):
            if "count" not in device and "device_ids" not in device:
                device["count"] = "all"


def _reserved_devices(service: MarkedDict) -> list[MarkedDict]:
    parent: Any = service
    for key in ("deploy", "resources", "reservations", "devices"):
        parent = parent.get(key) if isinstance(parent, MarkedDict) else None
    return parent or []
