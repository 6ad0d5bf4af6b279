"""A real proxy shows the 503 page, and serves the most unusual routes that validation accepts."""

import asyncio
from dataclasses import replace

from dray.cluster.ingress import REQUESTS
from dray.cluster.node_messages import IngressConfig, IngressTarget
from dray.compose.checks.exposure import route_problem
from dray.model import IngressRoute, IngressScheme
from dray.node.features.ingress.core import caddy
from dray.node.features.ingress.core.requests import RequestCounter
from dray.node.features.ingress.core.unavailable import DEFAULT_PAGE
from tests.lab.ports import free_port
from tests.support.servers.caddy import SERVICE, Replica, run_proxy, send_request

ADDRESS = "127.0.0.2"
PAGES = ("", "é }", r'p{a:b} {env.HOME} \{env.HOME} \\{env.HOME\} {{env.HOME}} {"@id": "x", {')


def build_target(host, port, **options):
    """Return a valid HTTP route whose requests wait for a second."""
    route = IngressRoute(host, port, scheme=IngressScheme.HTTP, **options)
    assert route_problem(route) is None
    return IngressTarget(SERVICE, "127.0.0.99", route, 1)


async def test_stopped_and_unreachable_routes_serve_their_unavailable_page_verbatim(
    caddy_program, tmp_path, monkeypatch
):
    """Only the dead ones count as failures, and they recover without a reload."""
    monkeypatch.setattr(caddy, "SHARED_HANDLER_ROUTES_MIN", 1)
    port = free_port()
    dead = [build_target(f"{n}.test", port, unavailable_page=page) for n, page in enumerate(PAGES)]
    stopped = [
        replace(target, route=replace(target.route, path="/off"), wait_s=300, is_stopped=True)
        for target in dead
    ]
    config = IngressConfig((*dead, *stopped))
    async with run_proxy(caddy_program, config, tmp_path, [ADDRESS]) as proxy:
        for target in config.targets:
            response = await send_request(proxy.ports["http"], f"{target.route.url}/")
            assert (response.status, response.headers["cache-control"]) == (503, "no-store")
            assert response.body.decode() == (target.route.unavailable_page or DEFAULT_PAGE)
        async with Replica(ADDRESS, port):
            assert (await send_request(proxy.ports["http"], "http://0.test/")).status == 200
    counter = RequestCounter()
    log = await asyncio.to_thread((tmp_path / REQUESTS).read_bytes)
    counter.consume_log_chunk(log, lambda *_: None)
    errors = {counts.url: counts.errors for counts in counter.route_counts()}
    assert errors == {target.route.url: 1 for target in dead}


async def test_routes_at_the_limits_of_validation_are_served(caddy_program, tmp_path):
    """With the longest names and values, and every character that a path may have."""
    port = free_port()
    paths = ("/Aa0._~!$&'()+,;=:@-", "/caf%C3%A9", "/a%2Fb", "/a%20b", "/a" * 2_000)
    targets = (
        build_target(".".join(["a" * 63] * 4)[:253], port, sticky=True, timeout_s=86_400.0),
        build_target("b.test", port, headers=(("h" * 64, "\\" * 4_096),), body_bytes_max=2**63 - 1),
        *(build_target("c.test", port, path=path, strip_path=True) for path in paths),
    )
    async with (
        Replica(ADDRESS, port) as replica,
        run_proxy(caddy_program, IngressConfig(targets), tmp_path, [ADDRESS]) as proxy,
    ):
        urls = [f"{target.route.url}/x" for target in targets]
        statuses = [(await send_request(proxy.ports["http"], url)).status for url in urls]
    assert statuses == [200] * len(urls)
    assert [request.start_line for request in replica.requests] == ["GET /x HTTP/1.1"] * len(urls)
