"""Converts the Docker Engine's description of any container into its `ContainerSetup`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from dray.data.databases import OPTIONS_VARIABLE
from dray.model import ContainerSpec, EnvVar, ImageOptions, Mount, MountKind, VolumeOptions
from dray.node.runtime.docker.core.answers import EngineJson, parse_rfc3339_ns
from dray.node.runtime.docker.core.create_request import LABEL_PROJECT, LABEL_SERVICE, LABEL_TASK_ID
from dray.node.runtime.setups import ContainerSetup

LABEL_COMPOSE_PROJECT: Final = "com.docker.compose.project"
_KIND_BY_TYPE: Final = {
    "bind": MountKind.BIND,
    "volume": MountKind.VOLUME,
    "tmpfs": MountKind.TMPFS,
}


def parse_setup(details: EngineJson) -> ContainerSetup:
    """Parse the response of `GET /containers/ID/json`."""
    config = details.get("Config") or {}
    labels = config.get("Labels") or {}
    variables = (text.partition("=") for text in config.get("Env") or ())
    spec = ContainerSpec(
        ImageOptions(config.get("Image") or ""),
        user=config.get("User") or "",
        hostname=config.get("Hostname") or None,
        entrypoint=tuple(config.get("Entrypoint") or ()),
        command=tuple(config.get("Cmd") or ()),
        environment=tuple(
            EnvVar(name, value)
            for name, _, value in variables
            if name in ("PGDATA", OPTIONS_VARIABLE)
        ),
        mounts=tuple(_parse_mounts(details)),
    )
    project, service = _parse_service(labels)
    state = details.get("State") or {}
    return ContainerSetup(
        str(details.get("Name") or "").removeprefix("/"),
        spec,
        bool(state.get("Running")),
        project,
        service,
        labels.get(LABEL_TASK_ID, ""),
        {m["Name"]: m.get("Source") or "" for m in details.get("Mounts") or () if m.get("Name")},
        str(details.get("Id") or ""),
        max(0, parse_rfc3339_ns(state.get("StartedAt") or "") or 0) / 1e9,
        int(state.get("Pid") or 0),
        _parse_layers(details),
        max(0, parse_rfc3339_ns(details.get("Created") or "") or 0) / 1e9,
    )


def _parse_layers(details: EngineJson) -> tuple[str, ...]:
    directories = (details.get("GraphDriver") or {}).get("Data") or {}
    upper, lowers = directories.get("UpperDir"), directories.get("LowerDir") or ""
    return (upper, *filter(None, lowers.split(":"))) if upper else ()


def _parse_mounts(details: EngineJson) -> Iterator[Mount]:
    subpaths = {
        mount.get("Target"): (mount.get("VolumeOptions") or {}).get("Subpath")
        for mount in (details.get("HostConfig") or {}).get("Mounts") or ()
    }
    for mount in details.get("Mounts") or ():
        if (kind := _KIND_BY_TYPE.get(mount.get("Type"))) is not None:
            source, target = mount.get("Name") or mount.get("Source") or "", mount["Destination"]
            options = VolumeOptions(subpath=path) if (path := subpaths.get(target)) else None
            yield Mount(kind, source, target, not mount.get("RW"), volume=options)


def _parse_service(labels: Mapping[str, str]) -> tuple[str, str]:
    if LABEL_TASK_ID in labels:
        return labels.get(LABEL_PROJECT, ""), labels.get(LABEL_SERVICE, "")
    if service := labels.get("com.docker.swarm.service.name"):
        stack = labels.get("com.docker.stack.namespace", "")
        return stack, service.removeprefix(f"{stack}_")
    is_run = labels.get("com.docker.compose.oneoff") == "True"
    service = "" if is_run else labels.get("com.docker.compose.service", "")
    return labels.get(LABEL_COMPOSE_PROJECT, ""), service
