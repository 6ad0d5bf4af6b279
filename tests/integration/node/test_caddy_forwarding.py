"""A real proxy takes a client's address and scheme from trusted proxies, and from nobody else."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

import pytest

from dray.cli.views.access_log import AccessLogFormatter
from dray.cluster.ingress import PROXY_ONLY_HEADERS
from dray.node.features.ingress.core import caddy
from dray.views import LogLine, RouteStatus
from tests.integration.node.caddy_routes import (
    BALANCER,
    CLIENT,
    REPLICA,
    behind_balancer,
    forwarded_values,
)
from tests.lab.ports import free_port
from tests.support.builders import a_slot, task_id
from tests.support.servers.caddy import SERVICE, Replica, run_proxy, send_request

BY_HTTPS: Final = "X-Forwarded-Proto: https"


async def test_forwarded_headers_are_honoured_only_from_a_trusted_proxy(
    caddy_program: str, tmp_path: Path
) -> None:
    """What the client itself wrote into the headers never arrives, through a balancer or not."""
    port = free_port()
    async with (
        Replica(REPLICA, port) as replica,
        run_proxy(caddy_program, behind_balancer(port), tmp_path, [REPLICA]) as proxy,
    ):

        async def forward(source: str, *headers: str, url: str = "http://b.test/"):
            response = await send_request(
                proxy.ports[url.partition(":")[0]], url, *headers, source=source
            )
            assert response.status == 200
            return forwarded_values(replica.requests[-1])

        headers = (f"X-Forwarded-For: {CLIENT}", BY_HTTPS, "X-Forwarded-Host: forged.test")
        assert await forward(BALANCER, *headers) == (CLIENT, "https", "b.test")
        assert await forward("127.0.0.1", *headers) == ("127.0.0.1", "http", "b.test")
        assert await forward(BALANCER) == (BALANCER, "http", "b.test")
        secure = "https://a.test/app"
        assert await forward(BALANCER, headers[0], url=secure) == (CLIENT, "https", "a.test")
        assert await forward("127.0.0.1", *headers, url=secure) == ("127.0.0.1", "https", "a.test")
        added_lines = (
            "X-Forwarded-For: 192.0.2.1",
            BY_HTTPS,
            headers[0],
            "X-Forwarded-Proto: http",
        )
        assert await forward(BALANCER, *added_lines) == (CLIENT, "http", "b.test")
        for value, expected in {
            f"192.0.2.1, {CLIENT}": CLIENT,
            f"{CLIENT}:4711": CLIENT,
            "192.0.2.1,2001:db8::7": "2001:db8::7",
            "[2001:db8::7]:4711": "2001:db8::7",
            "{env.HOME}": BALANCER,
        }.items():
            assert (await forward(BALANCER, f"X-Forwarded-For: {value}"))[0] == expected


@pytest.mark.parametrize("trusted", [(), (f"{BALANCER}/32",)])
async def test_a_client_cannot_claim_an_address_in_another_header(
    caddy_program: str, tmp_path: Path, trusted: tuple[str, ...]
) -> None:
    """`X-Real-IP` is true and `Forwarded` is gone; only a trusted proxy may send the others."""
    port = free_port()
    config = behind_balancer(port, trusted_proxies=trusted)
    forged = [f"{name}: forged" for name in ("x-real-ip", "Forwarded", *PROXY_ONLY_HEADERS)]
    async with (
        Replica(REPLICA, port) as replica,
        run_proxy(caddy_program, config, tmp_path, [REPLICA]) as proxy,
    ):
        for url in ("http://b.test/", "https://a.test/app"):
            for source in ("127.0.0.1", BALANCER):
                for extra in ("X-Real-IP: again", "Connection: X-Real-IP"):
                    headers = (*forged, extra, f"X-Forwarded-For: {CLIENT}")
                    proxy_port = proxy.ports[url.partition(":")[0]]
                    response = await send_request(proxy_port, url, *headers, source=source)
                    assert response.status == 200
                    received = replica.requests[-1].headers
                    is_trusted = bool(trusted) and source == BALANCER
                    assert received["x-real-ip"] == (CLIENT if is_trusted else source)
                    passed = {name.title() for name, text in received.items() if text == "forged"}
                    assert passed == (set(PROXY_ONLY_HEADERS) if is_trusted else set())


@pytest.mark.parametrize("shared_from", [1, 100])
async def test_a_tls_terminating_load_balancer_causes_no_redirect_loop(
    caddy_program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shared_from: int
) -> None:
    """Port 80 serves its HTTPS requests, and redirects all others; the access log shows them."""
    monkeypatch.setattr(caddy, "SHARED_HANDLER_ROUTES_MIN", shared_from)
    port = free_port()
    config = behind_balancer(port)
    async with (
        Replica(REPLICA, port),
        run_proxy(caddy_program, config, tmp_path, [REPLICA]) as proxy,
    ):

        async def fetch(url: str, source: str, *headers: str) -> int | str:
            response = await send_request(proxy.ports["http"], url, *headers, source=source)
            return response.headers.get("location", response.status)

        assert await fetch("http://a.test/app", BALANCER, BY_HTTPS) == 200
        assert await fetch("http://a.test/other", BALANCER, BY_HTTPS) == 404
        assert await fetch("http://www.a.test/app", BALANCER, BY_HTTPS) == "https://a.test/app"
        assert await fetch("http://www.b.test/", BALANCER, BY_HTTPS) == "https://b.test/"
        assert await fetch("http://www.b.test/", BALANCER) == "http://b.test/"
        assert await fetch("http://a.test/app", BALANCER) == "https://a.test/app"
        assert await fetch("http://a.test/app", "127.0.0.1", BY_HTTPS) == "https://a.test/app"
        assert await fetch("http://a.test/.well-known/acme-challenge/x", BALANCER, BY_HTTPS) == 200
    routes = [RouteStatus(SERVICE, target.route) for target in config.targets]
    formatter = AccessLogFormatter(routes, lambda _: True)
    log = await asyncio.to_thread((tmp_path / "access.log").read_bytes)
    lines = (LogLine(task_id(1), a_slot(1), 1, 7, line=line) for line in log.splitlines())
    assert [text.split("  ")[3:5] for text in map(formatter.format_line, lines) if text] == [
        ["https://a.test/app", "200"]
    ]
