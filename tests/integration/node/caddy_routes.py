"""Builds routes and forwarding settings for the tests of Caddy."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.cluster.node_messages import IngressConfig, IngressTarget
from dray.model import IngressRoute, IngressScheme
from tests.support.servers.caddy import SERVICE, Message

BALANCER: Final = "127.0.0.9"
CLIENT: Final = "198.51.100.7"
REPLICA: Final = "127.0.0.2"


def behind_balancer(port: int, **options) -> IngressConfig:
    """Return a configuration with HTTPS and HTTP routes that trusts `BALANCER`."""
    routes = (
        IngressRoute("a.test", port, "/app", redirect_from=("www.a.test",)),
        IngressRoute("b.test", port, scheme=IngressScheme.HTTP, redirect_from=("www.b.test",)),
    )
    targets = tuple(IngressTarget(SERVICE, REPLICA, route) for route in routes)
    config = IngressConfig(targets, thumbprint="key", trusted_proxies=(f"{BALANCER}/32",))
    return replace(config, **options)


def forwarded_values(request: Message) -> tuple[str, ...]:
    """Return the client's address, scheme and host, as the service got them."""
    return tuple(request.headers[f"x-forwarded-{name}"] for name in ("for", "proto", "host"))


UNUSED_VIP: Final = "127.0.0.99"


def one_route(port: int, wait_s: int = 30, vip: str = UNUSED_VIP, **options) -> IngressConfig:
    """Return a configuration with the route http://b.test."""
    route = IngressRoute("b.test", port, scheme=IngressScheme.HTTP, **options)
    return IngressConfig((IngressTarget(SERVICE, vip, route, wait_s),))
