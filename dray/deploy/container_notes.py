"""Finds what containers would get from this computer under `docker compose`, and lack here."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from dray.access.registry_logins import has_default_proxy
from dray.cluster.notices import Notice, NoticeKind
from dray.compose import Loaded
from dray.model import ServiceSpec


def list_local_notices(loaded: Loaded, environment: Mapping[str, str]) -> list[Notice]:
    """Return the warnings that depend on this computer's settings; blocks."""
    return list(_check_proxy(loaded.project.services, environment))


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
            services=tuple(service.name for service in services),
        )
