"""Finds what a service's containers would get under `docker compose`, and lack here."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.label_proxies import is_label_proxy_service
from dray.cluster.notices import Notice, NoticeKind
from dray.model import EndpointMode, ProjectSpec, ServiceSpec
from dray.scheduler.features.projects.pipeline.core.host_notes import check_host_assumptions

# Prometheus and HAProxy find each replica in the records of one name.
_DISCOVERY_PATTERN: Final = re.compile(rb"dns_sd_configs|server-template")
# Prometheus and log shippers write underscores for the dots.
_LABEL_PATTERN: Final = re.compile(rb"com[._]docker[._]compose[._]")


def list_container_notices(project: ProjectSpec, deployed: Collection[str]) -> list[Notice]:
    """Return the warnings about a project, of which some services are deployed."""
    added = [service for service in project.services if service.name not in deployed]
    new = set(_check_services(added, project))
    return [
        replace(notice, is_deployed=notice not in new)
        for notice in _check_services(project.services, project)
    ]


def _check_services(services: Sequence[ServiceSpec], project: ProjectSpec) -> Iterator[Notice]:
    yield from _check_discovery(services, project)
    yield from _check_compose_labels(services, project)
    yield from check_host_assumptions(services, project)
    for service in services:
        if service.task.container_name and service.mode.replicas > 1:
            text = f"the replicas of {service.name} share its container_name as a DNS name"
            yield Notice(NoticeKind.SHARED_NAME, service.name, text)


def _check_discovery(services: Sequence[ServiceSpec], project: ProjectSpec) -> Iterator[Notice]:
    words = {
        word
        for config in project.configs
        if _DISCOVERY_PATTERN.search(config.content)
        for word in re.findall(rb"[\w.-]+", config.content)
    }
    for service in services:
        name = service.name
        is_balanced = service.mode.replicas > 1 and service.endpoint_mode is EndpointMode.VIP
        if is_balanced and name.encode() in words and f"tasks.{name}".encode() not in words:
            text = f"{name} resolves to one virtual IP; to discover its replicas, use tasks.{name}"
            yield Notice(NoticeKind.VIRTUAL_IP, name, text)


def _check_compose_labels(
    services: Sequence[ServiceSpec], project: ProjectSpec
) -> Iterator[Notice]:
    configs = {item.key for item in project.configs if _LABEL_PATTERN.search(item.content)}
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
                f"{service.name} mentions com.docker.compose.* labels, which dray does not set "
                "except on the server of an import; use dray.project, dray.service and dray.slot",
            )
