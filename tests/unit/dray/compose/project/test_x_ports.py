"""`x-ports`, as Uncloud writes it."""

from __future__ import annotations

from typing import Final

import pytest

from dray.model import IngressRoute, IngressScheme, PortProtocol, PublishedPort, PublishMode
from tests.support.compose_configs import a_config, project_of, service_of

_HOST: Final = PublishMode.HOST


def test_each_form_becomes_a_route_or_a_host_port() -> None:
    """HTTPS is the default; what is published on the host bypasses the proxies."""
    told = [
        "Shop.example.com:8000/https",
        "www.example.com:8000",
        "shop.test:80/http",
        "53:5353/udp@host",
        "127.0.0.1:5432:5432@host",
    ]
    service = service_of({"x-ports": told})
    assert service.dray.ingress == (
        IngressRoute("shop.example.com", 8000),
        IngressRoute("www.example.com", 8000),
        IngressRoute("shop.test", 80, scheme=IngressScheme.HTTP),
    )
    assert service.ports == (
        PublishedPort(5353, 53, protocol=PortProtocol.UDP, mode=_HOST),
        PublishedPort(5432, 5432, mode=_HOST, host_ip="127.0.0.1"),
    )


MISTAKES: Final = {
    "no host": "8000/https",
    "no port": "shop.example.com",
    "port": "shop.example.com:99999",
    "address": "192.0.2.1:80/http",
    "protocol": "shop.example.com:8000/tcp",
    "not ascii": "bücher.example:80",
    "range": "192.0.2.0/24:5432:5432@host",
    "node's address": "192.0.2.256:5432:5432@host",
}


@pytest.mark.parametrize("told", MISTAKES.values(), ids=MISTAKES)
def test_unsupported_x_ports_entries_are_refused(told: str, check_text) -> None:
    """At its place in the list, with what to write."""
    result = project_of(a_config({"x-ports": ["a.test:80", told]}))
    assert [each.path for each in result.deploy_errors] == ["services.web.x-ports[1]"]
    check_text(result.deploy_errors)


def test_two_services_cannot_route_the_same_host_and_path() -> None:
    """The place is that in Uncloud's key, whatever is wrong before it."""
    config = a_config({"x-ports": ["8000", "a.test:80", "b.test:80"]})
    config["services"]["api"] = {  # type: ignore[index]
        **config["services"]["web"],  # type: ignore[index]
        "x-ports": ["b.test:80/https"],
    }
    paths = [each.path for each in project_of(config).deploy_errors]
    assert paths == ["services.web.x-ports[0]", "services.web.x-ports[2]"]
