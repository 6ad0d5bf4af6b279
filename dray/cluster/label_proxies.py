"""Recognizes programs that use Docker's socket to find containers and route requests to them.

They get the containers of all nodes. Other programs get only those of their node, because they go
on to read logs or to restart containers, which only the local engine can do.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from dray.cluster.docker_sockets import access_of
from dray.model import GLOBAL_KINDS, ServiceSpec

SCOPE_LABEL: Final = "docker-api.dray.containers"
"""A container label that overrides the detection: `cluster` or `node`."""
ROUTING_VARIABLES: Final = ("VIRTUAL_HOST", "LETSENCRYPT_HOST", "ACME_HOST")
"""The variables by which nginx-proxy and its companion recognize their containers."""

_PROXY_NAME: Final = re.compile(
    r"traefik|caddy|caddy-docker-proxy|nginx-proxy|docker-?gen|acme-companion"
    r"|(?:docker-)?letsencrypt-nginx-proxy-companion"
)
_PROXY_SETTING: Final = re.compile(
    r"--providers\.docker|^traefik_providers_docker|(?:^|/)traefik\.(?:ya?ml|toml)$"
    r"|^/etc/traefik/?$|^caddy_(?:docker_|ingress_networks)|^docker-proxy$"
    r"|^(?:nginx_proxy|docker_gen)_version=|^/etc/nginx/(?:certs|vhost\.d)$",
    re.IGNORECASE,
)
_SOCKET_PROXY_NAME: Final = re.compile(r"socket[-_]?proxy|docker[-_]?proxy")


def is_label_proxy(
    names: Iterable[str], settings: Iterable[str], labels: Mapping[str, str], *, is_global: bool
) -> bool:
    """Return whether a container with Docker's socket needs the containers of all nodes.

    Args:
        names: Its service, its image and its program.
        settings: Its arguments, its variables as NAME=VALUE, and the targets of its mounts.
    """
    if labels.get(SCOPE_LABEL) in ("cluster", "node"):
        return labels[SCOPE_LABEL] == "cluster"
    bases = [re.split("[:@]", name.lower().rpartition("/")[2])[0] for name in names]
    words = list(settings)
    if any(map(_PROXY_NAME.fullmatch, bases)) or any(map(_PROXY_SETTING.search, words)):
        return True
    # The clients of a socket proxy may be on any node, so its own node means nothing to them.
    return not is_global and "POST=1" not in words and any(map(_SOCKET_PROXY_NAME.search, bases))


def is_label_proxy_service(service: ServiceSpec) -> bool:
    """Return whether a service's specification shows that; its image may reveal more."""
    container = service.task.container
    if access_of(container) is None:
        return False
    words = (*(container.entrypoint or ()), *(container.command or ()))
    return is_label_proxy(
        (service.name, container.image.reference, *words[:1]),
        (
            *words,
            *(f"{variable.name}={variable.value}" for variable in container.environment),
            *(mount.target for mount in container.mounts),
            *(config.target for config in container.configs),
        ),
        dict(container.labels),
        is_global=service.mode.kind in GLOBAL_KINDS,
    )
