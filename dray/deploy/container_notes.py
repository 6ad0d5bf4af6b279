"""Finds what a service's containers would get under `docker compose`, and lack here."""

from __future__ import annotations

import contextlib
import os
import re
import stat
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.access.registry_logins import has_default_proxy
from dray.cluster.label_proxies import is_label_proxy_service
from dray.cluster.notices import Notice, NoticeKind
from dray.compose import Loaded
from dray.deploy.directories.modes import find_uniform_mode, guess_mode, is_mode_unknown
from dray.deploy.host_notes import check_host_assumptions
from dray.model import EndpointMode, PullPolicy, ServiceSpec

_DEFAULT_FILE_MODE: Final = 0o444
_WRITE_BITS: Final = 0o222
# Prometheus and HAProxy find each replica in the records of one name.
_DISCOVERY_PATTERN: Final = re.compile(rb"dns_sd_configs|server-template")
# Prometheus and log shippers write underscores for the dots.
_LABEL_PATTERN: Final = re.compile(rb"com[._]docker[._]compose[._]")


def list_container_notices(
    loaded: Loaded, deployed: Collection[str], environment: Mapping[str, str]
) -> list[Notice]:
    """Return the warnings about a project, of which some services are deployed; blocks."""
    services = loaded.project.services
    added = [service for service in services if service.name not in deployed]
    new = set(_check_services(added, loaded, environment))
    return [
        replace(notice, is_deployed=notice not in new)
        for notice in _check_services(services, loaded, environment)
    ]


def _check_services(
    services: Sequence[ServiceSpec], loaded: Loaded, environment: Mapping[str, str]
) -> list[Notice]:
    return [
        *_check_proxy(services, environment),
        *_check_file_modes(services, loaded),
        *_check_discovery(services, loaded),
        *_check_compose_labels(services, loaded),
        *check_host_assumptions(services, loaded.project),
        *_check_local_images(services, loaded),
        *(
            Notice(
                NoticeKind.SHARED_NAME,
                service.name,
                f"the replicas of {service.name} share its container_name as a DNS name",
            )
            for service in services
            if service.task.container_name and service.mode.replicas > 1
        ),
    ]


def _check_proxy(
    services: Sequence[ServiceSpec], environment: Mapping[str, str]
) -> Iterator[Notice]:
    sets_proxy = any(
        variable.name.lower() in ("http_proxy", "https_proxy", "all_proxy")
        for service in services
        for variable in service.task.container.environment
    )
    if services and not sets_proxy and has_default_proxy(environment):
        yield Notice(
            NoticeKind.CLIENT_PROXY,
            "",
            "containers do not get the proxies of Docker's config.json; "
            "if they need them, set http_proxy, https_proxy and no_proxy under `environment`",
        )


def _check_local_images(services: Sequence[ServiceSpec], loaded: Loaded) -> Iterator[Notice]:
    built = {name for build in loaded.builds for name in build.runners}
    images = (service.task.container.image for service in services if service.name not in built)
    local = {image.reference for image in images if image.pull_policy is PullPolicy.NEVER}
    for reference in sorted(local):
        yield Notice(
            NoticeKind.LOCAL_IMAGE,
            reference,
            f"{reference} is not sent to the nodes; with `build`, it is",
        )


def _check_file_modes(services: Sequence[ServiceSpec], loaded: Loaded) -> Iterator[Notice]:
    for section in ("configs", "secrets"):
        entries = loaded.config.get(section)
        mounts = [mount for spec in services for mount in getattr(spec.task.container, section)]
        sources = {mount.source for mount in mounts if mount.mode == _DEFAULT_FILE_MODE}
        writable = {mount.source for mount in mounts if mount.mode & _WRITE_BITS}
        for key, entry in entries.items() if isinstance(entries, dict) else ():
            if key in writable and entry and not (entry.get("file") or entry.get("external")):
                text = f"{section}.{key} is mounted read-only, whatever its mode; edit a copy of it"
                yield Notice(NoticeKind.READ_ONLY_FILE, f"{section}.{key}", text)
            if key in sources and entry and _is_executable(entry.get("file", "")):
                yield Notice(
                    NoticeKind.EXECUTABLE_FILE,
                    f"{section}.{key}",
                    f"{section}.{key} is executable here, but not in containers; "
                    "to run it, add `mode: 0555` where a service mounts it",
                )


def _is_executable(path: str) -> bool:
    with contextlib.suppress(OSError):  # a missing file needs no note
        mode = os.stat(path).st_mode
        if mode & stat.S_IXUSR and is_mode_unknown(mode, find_uniform_mode(os.path.dirname(path))):
            with open(path, "rb") as file:
                mode = guess_mode(mode, file.read(4))
        return bool(mode & stat.S_IXUSR)
    return False


def _check_discovery(services: Sequence[ServiceSpec], loaded: Loaded) -> Iterator[Notice]:
    words = {
        word
        for config in loaded.project.configs
        if _DISCOVERY_PATTERN.search(config.content)
        for word in re.findall(rb"[\w.-]+", config.content)
    }
    for service in services:
        name = service.name
        is_balanced = service.mode.replicas > 1 and service.endpoint_mode is EndpointMode.VIP
        if is_balanced and name.encode() in words and f"tasks.{name}".encode() not in words:
            text = f"{name} resolves to one virtual IP; to discover its replicas, use tasks.{name}"
            yield Notice(NoticeKind.VIRTUAL_IP, name, text)


def _check_compose_labels(services: Sequence[ServiceSpec], loaded: Loaded) -> Iterator[Notice]:
    configs = {item.key for item in loaded.project.configs if _LABEL_PATTERN.search(item.content)}
    for service in services:
        if is_label_proxy_service(service):  # Docker's socket shows it these labels
            continue
        container = service.task.container
        settings = (
            container.command,
            container.entrypoint,
            container.environment,
            container.labels,
        )
        has_config = any(mount.source in configs for mount in container.configs)
        if has_config or _LABEL_PATTERN.search(ascii(settings).encode()):
            yield Notice(
                NoticeKind.COMPOSE_LABELS,
                service.name,
                f"{service.name} mentions com.docker.compose.* labels, which dray does not set; "
                "use dray.project, dray.service and dray.slot",
            )
