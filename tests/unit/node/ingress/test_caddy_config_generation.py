"""The Caddy configuration that is generated from routes."""

from __future__ import annotations

from typing import Any, Final

from dray.cluster.node_messages import IngressCertificate, IngressConfig, IngressTarget
from dray.model import IngressRoute, IngressScheme, ServiceKey
from dray.node.features.ingress.core.caddy import build_caddy_config

WEB: Final = ServiceKey("shop", "my_web")
TOLD: Final = IngressConfig(
    (
        IngressTarget(WEB, "10.224.0.1", IngressRoute("*.example.com", 80)),
        IngressTarget(WEB, "10.224.0.1", IngressRoute("a.example.com", 80)),
        IngressTarget(WEB, "", IngressRoute("a.example.com", 81, "/api")),
        IngressTarget(WEB, "", IngressRoute("b.test", 82, scheme=IngressScheme.HTTP)),
    ),
    (IngressCertificate(b"chain", b"key"),),
    "print",
    is_served=True,
)


def _servers(told: IngressConfig) -> Any:
    """Return the servers without their first route, which only drops forged headers."""
    servers = build_caddy_config(told, "/run/x", "10.0.0.1:53")["apps"]["http"]["servers"]
    for server in servers.values():
        assert "Forwarded" in server["routes"].pop(0)["handle"][0]["request"]["delete"]
    return servers


def test_the_most_specific_route_is_tried_first() -> None:
    """An exact name before a wildcard, a longer path before a shorter one."""
    routes = _servers(TOLD)["https"]["routes"]
    assert [each.get("match") for each in routes] == [
        [{"host": ["a.example.com"], "path": ["/api", "/api/*"]}],
        [{"host": ["a.example.com"]}],
        [{"host": ["*.example.com"]}],
        None,
    ]


def test_upstreams_come_from_dns_with_the_vip_as_fallback() -> None:
    """So that the proxy follows them by itself."""
    handler = _servers(TOLD)["https"]["routes"][1]["handle"][-1]["routes"][0]["handle"][0]
    assert handler["dynamic_upstreams"]["name"] == "tasks.my-web.shop.dray.internal."
    assert handler["dynamic_upstreams"]["resolver"] == {"addresses": ["10.0.0.1:53"]}
    assert handler["upstreams"] == [{"dial": "10.224.0.1:80"}]


def test_a_short_timeout_is_written_without_an_exponent() -> None:
    """Caddy would refuse the routes of everybody with it."""
    route = IngressRoute("a.test", 80, timeout_s=0.00001)
    handler = _servers(IngressConfig((IngressTarget(WEB, "", route),)))["https"]["routes"][0]
    assert (
        handler["handle"][-1]["routes"][0]["handle"][0]["transport"]["response_header_timeout"]
        == "1ms"
    )


def test_port_80_answers_challenges_first_and_sends_the_rest_to_https() -> None:
    """Names in clear text stay there; without an account there are no challenges."""
    challenge, plain, rest, _ = _servers(TOLD)["http"]["routes"]
    assert challenge["match"][0]["host"] == ["*.example.com", "a.example.com"]
    assert challenge["handle"][0]["body"].endswith(".print")
    assert plain["match"] == [{"host": ["b.test"]}]
    assert rest["handle"][0]["status_code"] == 308
    assert len(_servers(IngressConfig())["http"]["routes"]) == 1


def test_a_wildcard_redirect_takes_no_requests_from_an_exact_name():
    """The exact name may be another project's."""
    blog = IngressRoute("blog.test", 80, redirect_from=("*.shop.test", "www.blog.test"))
    targets = (
        IngressTarget(WEB, "", blog),
        IngressTarget(WEB, "", IngressRoute("a.shop.test", 80)),
    )
    routes = _servers(IngressConfig(targets))["https"]["routes"][:-1]
    assert [route["match"][0]["host"] for route in routes] == [
        ["www.blog.test"],
        ["a.shop.test"],
        ["blog.test"],
        ["*.shop.test"],
    ]
