"""Converts the Docker Engine's descriptions of the containers that `docker compose` has created."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from dray.cluster.port_ranges import merge_ports
from dray.images import compute_content_digest, repository_of
from dray.model import PortProtocol, PublishedPort, string_map
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.create_request import LABEL_CLUSTER_ID
from dray.node.runtime.docker.core.setups import LABEL_COMPOSE_PROJECT, parse_setup
from dray.views import ComposeContainer, ComposeProcess, ComposeProject, ComposeSetup

LABEL_SERVICE: Final = "com.docker.compose.service"
_LABEL_NUMBER: Final = "com.docker.compose.container-number"
LABEL_ONE_OFF: Final = "com.docker.compose.oneoff"
_SHARED_NETWORKS: Final = frozenset({"bridge", "host", "none"})  # these resolve no names
_NEIGHBOURS_MAX: Final = 10


def get_project_name(entry: EngineJson) -> str:
    """Return the Compose project of a listed container; empty: Compose has not created it.

    An image that Compose has built passes the project's label on to every container.
    """
    labels = entry.get("Labels") or {}
    is_composed = LABEL_ONE_OFF in labels and LABEL_CLUSTER_ID not in labels
    return str(labels.get(LABEL_COMPOSE_PROJECT, "")) if is_composed else ""


def is_listed_as_running(entry: EngineJson) -> bool:
    """Return whether a listed container runs, is paused, or is being restarted."""
    return entry.get("State") in ("running", "paused", "restarting")


def summarize_projects(entries: Iterable[EngineJson]) -> list[ComposeProject]:
    """Return the projects of listed containers, by name."""
    groups: dict[str, list[EngineJson]] = {}
    for entry in entries:
        if name := get_project_name(entry):
            groups.setdefault(name, []).append(entry)
    return [_summarize_project(name, groups[name]) for name in sorted(groups)]


def _summarize_project(name: str, entries: list[EngineJson]) -> ComposeProject:
    regular = [entry for entry in entries if entry["Labels"][LABEL_ONE_OFF] != "True"]
    # Compose leaves unchanged containers alone, so the newest one has the latest files.
    labels = max(regular or entries, key=lambda entry: entry.get("Created", 0))["Labels"]
    directory = labels.get(f"{LABEL_COMPOSE_PROJECT}.working_dir", "")

    def list_paths(label: str) -> tuple[str, ...]:  # Compose 1 has them as they were typed
        paths = filter(None, labels.get(f"{LABEL_COMPOSE_PROJECT}.{label}", "").split(","))
        return tuple(posixpath.normpath(posixpath.join(directory, path)) for path in paths)

    return ComposeProject(
        name,
        directory=directory,
        files=list_paths("config_files"),
        env_files=list_paths("environment_file"),
        services=tuple(sorted({entry["Labels"].get(LABEL_SERVICE, "") for entry in regular})),
        running_count=sum(map(is_listed_as_running, entries)),
    )


def parse_container(details: EngineJson) -> ComposeContainer:
    """Parse the response of `GET /containers/ID/json`, without the setup."""
    setup, state = parse_setup(details), details["State"]
    policy = details["HostConfig"].get("RestartPolicy") or {}
    retries = f":{count}" if (count := policy.get("MaximumRetryCount")) else ""
    number = (details["Config"].get("Labels") or {}).get(_LABEL_NUMBER, "")
    return ComposeContainer(
        details["Id"],
        setup.name,
        setup.service,
        int(number) if number.isdecimal() and len(number) < 9 else 1,
        setup.is_running,
        state.get("Status") == "running" and get_health(details) != "unhealthy",
        state.get("Status") == "exited" and not state.get("ExitCode"),
        (policy.get("Name") or "no") + retries,
        ports=tuple(dict.fromkeys(_parse_ports(details))),
        bound_ports=tuple(merge_ports(sorted(_parse_bound_ports(details), key=_order_port))),
    )


def get_health(details: EngineJson) -> str:
    """Return "starting", "healthy" or "unhealthy"; empty: it has no health check."""
    return str((details["State"].get("Health") or {}).get("Status", ""))


def _parse_ports(details: EngineJson) -> Iterator[PublishedPort]:
    actual = (details.get("NetworkSettings") or {}).get("Ports") or {}
    for key, bindings in (details["HostConfig"].get("PortBindings") or {}).items():
        target, _, name = key.partition("/")
        chosen = next((binding["HostPort"] for binding in actual.get(key) or ()), "0")
        for binding in bindings or ():
            port = binding.get("HostPort") or ""
            yield PublishedPort(
                int(target),
                int(port if port.isdecimal() and int(port) else chosen),
                protocol=PortProtocol[(name or "tcp").upper()],
                host_ip=binding.get("HostIp") or "",
            )


def _parse_bound_ports(details: EngineJson) -> Iterator[PublishedPort]:
    """Yield the ports that name no address, with each one that the engine has chosen."""
    actual = (details.get("NetworkSettings") or {}).get("Ports") or {}
    for port in dict.fromkeys(_parse_ports(details)):
        bindings = actual.get(f"{port.target}/{port.protocol.name.lower()}") or ()
        for binding in () if port.host_ip else bindings:
            if binding["HostPort"] == str(port.published) and binding.get("HostIp"):
                yield replace(port, host_ip=binding["HostIp"])


def _order_port(port: PublishedPort) -> tuple[str, str, int]:
    return port.host_ip, port.protocol.name, port.target


def parse_container_setup(
    details: EngineJson, image: EngineJson, entries: Iterable[EngineJson]
) -> ComposeSetup:
    """Return a container's setup; `entries` lists all containers of the engine.

    Its registry digest is unconfirmed if it equals the image's id.
    """
    reference, image_id = details["Config"].get("Image") or "", image.get("Id", "")
    network_mode = details["HostConfig"].get("NetworkMode") or ""
    modes = (network_mode.partition(":")[0], details["HostConfig"].get("UTSMode"))
    shares_hostname = "host" in modes or "container" in modes
    digests = dict(text.split("@", 1) for text in image.get("RepoDigests") or ())
    by_repository = {repository_of(name): digest for name, digest in digests.items()}
    project = details["Config"]["Labels"][LABEL_COMPOSE_PROJECT]
    networks = _list_networks(details) - _SHARED_NETWORKS
    neighbours = (
        entry["Names"][0].lstrip("/")
        for entry in entries
        if is_listed_as_running(entry)
        and get_project_name(entry) != project
        and not networks.isdisjoint(_list_networks(entry))
    )
    return ComposeSetup(
        reference,
        image_id,
        by_repository.get(repository_of(reference), ""),
        # Only containerd's image store uses a manifest's digest as the id.
        compute_content_digest(image) if image_id in digests.values() else image_id,
        tuple((image.get("Config") or {}).get("Volumes") or ()),
        _parse_process(details["Config"]),
        _parse_process(image.get("Config") or {}),
        parse_setup(details).spec.mounts,
        neighbours=tuple(sorted(neighbours)[:_NEIGHBOURS_MAX]),
        hostname="" if shares_hostname else details["Config"].get("Hostname") or "",
    )


def _list_networks(container: EngineJson) -> set[str]:
    return set((container.get("NetworkSettings") or {}).get("Networks") or ())


def _parse_process(config: Mapping[str, Any]) -> ComposeProcess:
    variables = (text.partition("=") for text in config.get("Env") or ())
    return ComposeProcess(
        string_map({name: value for name, is_set, value in variables if is_set}),
        tuple(config.get("Entrypoint") or ()),
        tuple(config.get("Cmd") or ()),
        config.get("User") or "",
    )
