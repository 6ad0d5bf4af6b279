"""Runs CI's proxy tests against the pinned Caddy, and tests what only recent versions can do."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from dray.clock import SystemClock
from dray.cluster.ingress import IMAGE
from dray.daemon.log import get_logger
from dray.model import ForwardAuth
from dray.node.features.ingress import proxy as proxy_module
from dray.node.features.ingress.core.caddy import build_caddy_config
from tests.integration.node.caddy_routes import (
    BALANCER,
    CLIENT,
    REPLICA,
    behind_balancer,
    forwarded_values,
    one_route,
)
from tests.lab import releases, upstream
from tests.lab.ports import free_port
from tests.support.fakes.dns_upstream import Manner, an_upstream
from tests.support.servers.caddy import (
    SESSION,
    AuthService,
    Replica,
    is_listening,
    listen_on_loopback,
    run_caddy,
    run_proxy,
    send_request,
    wait_until,
)


@pytest.fixture
def caddy_program() -> str:
    """The Caddy of `IMAGE`."""
    return str(upstream.build("caddy-2.11") / "caddy")


@pytest.mark.timeout(900)
def test_the_integration_tests_of_the_proxy_pass_with_the_pinned_caddy(caddy_program: str) -> None:
    """CI runs them with the distribution's Caddy."""
    files = sorted(releases.CHECKOUT.glob("tests/integration/node/test_caddy*.py"))
    assert files
    environment = {**os.environ, "DRAY_LAB_CADDY": caddy_program}
    subprocess.run([sys.executable, "-m", "pytest", "-q", *files], env=environment, check=True)


def test_the_default_image_has_the_tested_version() -> None:
    """So neither is changed without the other."""
    assert IMAGE.replace("caddy:", "v") == upstream.RECIPES["caddy-2.11"].go_version


async def test_a_request_with_a_body_waits_12_seconds_for_a_replica_and_keeps_its_body(
    caddy_program: str, tmp_path: Path
) -> None:
    """It waits for more than ten seconds, and keeps its body, which Caddy 2.6 loses."""
    port, clock = free_port(), SystemClock()
    async with run_proxy(caddy_program, one_route(port), tmp_path, [REPLICA]) as proxy:
        upload = asyncio.create_task(send_request(proxy.ports["http"], "http://b.test/", body=b"x"))
        listens_at_s = clock.monotonic_s() + 12
        await wait_until(lambda: upload.done() or clock.monotonic_s() > listens_at_s)
        async with Replica(REPLICA, port) as replica:
            assert (await upload).status == 200
    assert [request.body for request in replica.requests] == [b"x"]


async def test_a_body_above_the_limit_gets_413(caddy_program: str, tmp_path: Path) -> None:
    """The status survives the handler that sorts errors into retried ones and others."""
    port = free_port()
    async with (
        Replica(REPLICA, port),
        run_proxy(caddy_program, one_route(port, body_bytes_max=3), tmp_path, [REPLICA]) as proxy,
    ):
        response = await send_request(proxy.ports["http"], "http://b.test/", body=b"large")
    assert response.status == 413


async def test_headers_with_an_underscore_or_dot_are_dropped_unless_listed_as_kept(
    caddy_program: str, tmp_path: Path
) -> None:
    """A kept header displaces its hyphenated spelling, which CGI would confuse with it."""
    port = free_port()
    config = behind_balancer(port, kept_headers=("api_key", "app.id", "a_b.c"))
    names = ("Api_Key", "app.id", "a_b.c", "other_key", "other.id", "api-key")
    async with (
        Replica(REPLICA, port) as replica,
        run_proxy(caddy_program, config, tmp_path, [REPLICA]) as proxy,
    ):
        await send_request(proxy.ports["http"], "http://b.test/", *(f"{name}: 1" for name in names))
    arrived = [name for name in names if name.lower() in replica.requests[0].headers]
    assert arrived == ["Api_Key", "app.id", "a_b.c"]
    assert "deprecated" not in await asyncio.to_thread((tmp_path / "caddy.log").read_text)


async def test_a_kept_header_cannot_stand_for_an_identity_header(
    caddy_program: str, tmp_path: Path
) -> None:
    """It would displace the one that the authentication service has set."""
    port, auth_port = free_port(), free_port()
    config = one_route(port, forward_auth=ForwardAuth("auth", auth_port, "", ("Remote-User",)))
    config = replace(config, kept_headers=("api_key", "remote_user"))
    headers = (SESSION, "Api_Key: 1", "Remote_User: root", "Remote.User: root")
    async with (
        Replica(REPLICA, port) as replica,
        AuthService(REPLICA, auth_port),
        run_proxy(caddy_program, config, tmp_path, [REPLICA]) as proxy,
    ):
        await send_request(proxy.ports["http"], "http://b.test/", *headers)
    arrived = replica.requests[0].headers
    assert (arrived["api_key"], arrived["remote-user"]) == ("1", "ann")
    assert "root" not in arrived.values()


async def test_an_address_list_judges_the_client_of_the_proxy_protocol(
    caddy_program: str, tmp_path: Path
) -> None:
    """A balancer that sends no header is refused, and a client cannot send one itself."""
    port = free_port()
    config = replace(
        one_route(port, allow=(CLIENT, BALANCER)), proxy_protocol_from=(f"{BALANCER}/32",)
    )
    async with (
        Replica(REPLICA, port),
        run_proxy(caddy_program, config, tmp_path, [REPLICA]) as proxy,
    ):

        async def fetch(source: str, client: str) -> int:
            header = f"PROXY TCP4 {client} 127.0.0.1 4711 80\r\n".encode() if client else b""
            url, front = "http://b.test/", proxy.ports["http"]
            return (await send_request(front, url, source=source, preamble=header)).status

        assert await fetch(BALANCER, CLIENT) == 200
        assert await fetch(BALANCER, "192.0.2.1") == await fetch(BALANCER, "") == 403
        assert await fetch("127.0.0.1", CLIENT) == 403


@contextlib.asynccontextmanager
async def _run_haproxy(
    directory: Path, ports: Mapping[str, int], option: str
) -> AsyncIterator[dict[str, int]]:
    """Run a TCP load balancer at `BALANCER` before these ports; yield its own, by scheme."""
    program = await asyncio.to_thread(shutil.which, "haproxy", path="/usr/sbin:/usr/bin")
    assert program, "haproxy is missing: apt-get install haproxy"
    fronts = {scheme: free_port() for scheme in ports}
    text = "defaults\n mode tcp\n maxconn 20\n"
    text += "".join(f" timeout {name} 30s\n" for name in ("connect", "client", "server"))
    for scheme, port in ports.items():
        text += f"listen {scheme}\n bind 127.0.0.1:{fronts[scheme]}\n"
        text += f" server node 127.0.0.1:{port} source {BALANCER} {option}\n"
    await asyncio.to_thread((directory / "haproxy.cfg").write_text, text)
    process = await asyncio.create_subprocess_exec(program, "-f", directory / "haproxy.cfg")
    try:
        for port in fronts.values():
            await wait_until(lambda port=port: is_listening(port))
        yield fronts
    finally:
        process.terminate()
        await process.wait()


@pytest.mark.parametrize("option", ["send-proxy", "send-proxy-v2"])
async def test_the_proxy_protocol_carries_the_clients_address(
    caddy_program: str, tmp_path: Path, option: str
) -> None:
    """Only from the balancer; its clients are not trusted; connections without it still work."""
    port, client = free_port(), "127.0.0.7"
    config = behind_balancer(port, proxy_protocol_from=(f"{BALANCER}/32",))
    async with (
        Replica(REPLICA, port) as replica,
        run_proxy(caddy_program, config, tmp_path, [REPLICA]) as proxy,
        _run_haproxy(tmp_path, proxy.ports, option) as fronts,
    ):
        forged = f"X-Forwarded-For: {CLIENT}"
        await send_request(fronts["http"], "http://b.test/", forged, source=client)
        await send_request(fronts["https"], "https://a.test/app", forged, source=client)
        preamble = f"PROXY TCP4 {CLIENT} 127.0.0.1 4711 80\r\n".encode()
        await send_request(proxy.ports["http"], "http://b.test/", source=client, preamble=preamble)
        await send_request(proxy.ports["https"], "https://a.test/app", source=client)
        await send_request(proxy.ports["http"], "http://b.test/", source=BALANCER)
    assert [forwarded_values(request)[:2] for request in replica.requests] == [
        *[(client, "http"), (client, "https")] * 2,
        (BALANCER, "http"),
    ]


async def test_client_address_detection_behind_two_proxies_returns_after_a_caddy_restart(
    caddy_program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It starts from a file that suits every version; then the daemon loads the newer options."""
    port, directory = free_port(), tmp_path / "ingress"
    ports = {"http": free_port(), "https": free_port()}
    monkeypatch.setattr(proxy_module, "FOLDER", str(directory))
    monkeypatch.setattr(
        proxy_module,
        "build_caddy_config",
        lambda *args, **kwargs: listen_on_loopback(build_caddy_config(*args, **kwargs), ports),
    )
    trusted = (f"{BALANCER}/32", "203.0.113.0/24")
    async with Replica(REPLICA, port) as replica, an_upstream(Manner.ANSWERS) as dns:

        async def finds_client() -> bool:
            chain = f"X-Forwarded-For: 192.0.2.1, {CLIENT}, 203.0.113.5"
            with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):  # reloading
                await send_request(ports["http"], "http://b.test/", chain, source=BALANCER)
                return forwarded_values(replica.requests[-1])[0] == CLIENT
            return False

        dns.addresses = [REPLICA]
        configurator = proxy_module.ProxyConfigurator(
            tmp_path, tmp_path, lambda: str(dns.where), SystemClock(), get_logger("ingress")
        )
        configurator.set_config(behind_balancer(port, trusted_proxies=trusted, is_served=True))
        running = asyncio.create_task(configurator.run())
        try:
            await wait_until(lambda: asyncio.to_thread((tmp_path / "ingress.json").exists))
            for _ in range(2):
                async with run_caddy(caddy_program, directory, ports):
                    await wait_until(finds_client)
        finally:
            running.cancel()
            await asyncio.wait({running})
    assert {forwarded_values(request)[0] for request in replica.requests} <= {CLIENT, "203.0.113.5"}
