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
from dray.compose.parse.scalars import scalar_text
from dray.compose.parse.tree import Keys, Map, Problems, Seq, set_marks
from dray.compose.session import Session

__all__ = ["expand_service_syntax", "expand_short_syntax", "fill_defaults"]

PORTS_MAX: Final = 10_000  # ports of one service, with its ranges written out
_BUDGET_VALUES_PER_PORT: Final = (
    3  # values that a port of a range counts as: 65,535 ports fit a project
)
_SERVICE_STARTED: Final = "service_started"


def expand_short_syntax(session: Session, tree: Map) -> None:
    """Expand short syntax to long syntax, in place.

    In files that are not interpolated, what cannot be read is left alone.

    Raises:
        Refused: Port ranges make the project too large.
    """
    services = tree.get("services")
    if isinstance(services, Map):
        for name, service in services.items():
            if isinstance(service, Map):
                expand_service_syntax(session, service, name)
    for section in ("volumes", "networks", "secrets", "configs"):
        resources = tree.get(section)
        for name, resource in resources.items() if isinstance(resources, Map) else ():
            if isinstance(resource, Map):
                _expand_external(resource, (section, name), session.problems)


def expand_service_syntax(session: Session, service: Map, name: str) -> None:
    """Expand the short syntax of one service, in place."""
    path: Keys = ("services", name)
    problems = session.problems if session.request.interpolate else Problems()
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
    _expand_string_items(service, "volumes", parse_volume, path, problems)
    _expand_ports(session, service, path, problems)
    develop = service.get("develop")
    watches = develop.get("watch") if isinstance(develop, Map) else None
    for watch in watches if isinstance(watches, Seq) else ():
        if isinstance(watch, Map):
            _wrap_strings_in_lists(watch, "ignore", "include")
    if isinstance(service.get("extends"), str):
        mark = service.mark_of("extends")
        service.put("extends", set_marks({"service": service["extends"]}, mark), mark)
    dns = service.get("dns")
    if isinstance(dns, Seq):
        kept = [index for index, server in enumerate(dns) if server not in (None, "")]
        marks = [dns.marks[index] for index in kept]
        dns[:] = [dns[index] for index in kept]
        dns.marks = marks


def _expand_build(service: Map) -> None:
    build = service.get("build")
    mark = service.mark_of("build")
    if isinstance(build, str):
        build = Map(mark)
        build.put("context", service["build"], mark, mark)
        service["build"] = build
    if not isinstance(build, Map):
        return
    for key in ("provenance", "sbom"):
        if isinstance(build.get(key), bool):
            build[key] = scalar_text(build[key])
    _expand_string_items(build, "secrets", _expand_file_mount, (), Problems())
    contexts = build.get("additional_contexts")
    if isinstance(contexts, Seq) and all(
        isinstance(item, str) and "=" in item for item in contexts
    ):
        _pairs_to_map(build, "additional_contexts")
    ssh = build.get("ssh")
    if isinstance(ssh, Seq) and all(isinstance(item, str) for item in ssh):
        _pairs_to_map(build, "ssh")


def _pairs_to_map(parent: Map, key: str) -> None:
    items: Seq = parent[key]
    result = Map(items.mark)
    for index, item in enumerate(items):
        name, separator, value = item.partition("=")
        mark = items.mark_of(index)
        result.put(name, value if separator else None, mark, mark)
    parent[key] = result


def _wrap_strings_in_lists(parent: Map, *keys: str) -> None:
    for key in keys:
        if isinstance(parent.get(key), str):
            mark = parent.mark_of(key)
            items = Seq(mark)
            items.add(parent[key], mark)
            parent[key] = items


def _names_to_map(service: Map, key: str) -> None:
    names = service.get(key)
    if isinstance(names, Seq) and all(isinstance(name, str) for name in names):
        result = Map(names.mark)
        for index, name in enumerate(names):
            result.put(name, None, names.mark_of(index), names.mark_of(index))
        service[key] = result


def _expand_depends_on(service: Map) -> None:
    depends = service.get("depends_on")
    if isinstance(depends, Seq) and all(isinstance(name, str) for name in depends):
        result = Map(depends.mark)
        for index, name in enumerate(depends):
            mark = depends.mark_of(index)
            result.put(
                name, set_marks({"condition": _SERVICE_STARTED, "required": True}, mark), mark, mark
            )
        service["depends_on"] = result
    elif isinstance(depends, Map):
        for dependency in depends.values():
            if isinstance(dependency, Map):
                dependency.setdefault("condition", _SERVICE_STARTED)
                dependency.setdefault("required", True)


def _expand_env_files(service: Map) -> None:
    _wrap_strings_in_lists(service, "env_file")
    files = service.get("env_file")
    if not isinstance(files, Seq):
        return
    for index, file in enumerate(files):
        if isinstance(file, str):
            files[index] = set_marks({"path": file, "required": True}, files.mark_of(index))
        elif isinstance(file, Map):
            file.setdefault("required", True)


def _expand_gpus(service: Map) -> None:
    if service.get("gpus") == "all":
        mark = service.mark_of("gpus")
        service["gpus"] = set_marks([{"count": "all"}], mark)


def _expand_file_mount(source: str) -> dict[str, Any]:
    return {"source": source}


def _expand_string_items(
    parent: Map,
    key: str,
    parse: Callable[[str], dict[str, Any]],
    path: Keys,
    problems: Problems,
) -> None:
    """Replace each string in a list with its parsed form."""
    items = parent.get(key)
    if not isinstance(items, Seq):
        return
    for index, item in enumerate(items):
        if isinstance(item, str):
            mark = items.mark_of(index)
            try:
                items[index] = set_marks(parse(item), mark)
            except ShortSyntaxError as error:
                problems.add(mark, (*path, key, index), str(error))


def _expand_ports(session: Session, service: Map, path: Keys, problems: Problems) -> None:
    ports = service.get("ports")
    if not isinstance(ports, Seq):
        return
    result = Seq(ports.mark)
    for index, item in enumerate(ports):
        mark = ports.marks[index]
        if isinstance(item, bool) or not isinstance(item, str | int):
            result.add(item, mark)
            continue
        try:
            parsed = parse_ports(str(item))
            if len(result) + len(parsed) > PORTS_MAX:
                raise ShortSyntaxError(f"the service has more than {PORTS_MAX:,} ports")
            session.spend(_BUDGET_VALUES_PER_PORT * (len(parsed) - 1), mark, (*path, "ports"))
            for port in parsed:
                result.add(set_marks(port, mark or ports.mark), mark)
        except ShortSyntaxError as error:
            node = (*path, "ports", len(result))  # of the list that is being made
            problems.add(ports.mark_of(index), (*path, "ports", index), str(error), node=node)
            result.add(item, mark)
    service["ports"] = result


def _expand_external(resource: Map, path: Keys, problems: Problems) -> None:
    external = resource.get("external")
    if not isinstance(external, Map):
        return
    mark = resource.mark_of("external")
    resource.put("external", True, mark)
    name = external.get("name")
    if name is None:
        return
    if "name" in resource and resource["name"] != name:
        message = "name and external.name are not the same"
        problems.add(
            external.mark_of("name"), (*path, "external", "name"), message, "use only name"
        )
    resource.put("name", name, external.mark_of("name"), external.key_marks.get("name"))


# ---- defaults ------------------------------------------------------------------------------------


def fill_defaults(tree: Map) -> None:
    """Fill in what long syntaxes may leave out, in place; the tree is structurally sound."""
    for service in (tree.get("services") or {}).values():
        build = service.get("build")
        if build is not None and "context" not in build:
            build["context"] = "."
        for secret in service.get("secrets") or ():
            secret.setdefault("target", f"/run/secrets/{secret.get('source')}")
        for port in service.get("ports") or ():
            if isinstance(port, Map):
                port.setdefault("protocol", "tcp")
                port.setdefault("mode", "ingress")
        for volume in service.get("volumes") or ():
            bind = volume.get("bind") if isinstance(volume, Map) else None
            if bind is not None:
                bind.setdefault("create_host_path", True)
        for device in (*_reserved_devices(service), *(service.get("gpus") or ())):
            if "count" not in device and "device_ids" not in device:
                device["count"] = "all"


def _reserved_devices(service: Map) -> list[Map]:
    parent: Any = service
    for key in ("deploy", "resources", "reservations", "devices"):
        parent = parent.get(key) if isinstance(parent, Map) else None
    return parent or []
