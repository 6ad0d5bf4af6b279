"""A real proxy retries failed connects for as long as the route says, and nothing else."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from pathlib import Path
from typing import Final

import pytest

from dray.cluster.node_messages import IngressConfig
from dray.node.features.ingress.core import caddy
from tests.integration.node.caddy_routes import UNUSED_VIP, one_route
from tests.lab.ports import free_port
from tests.support.servers.caddy import Replica, reload_proxy, run_proxy, send_request, wait_until

ADDRESSES: Final = ("127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.5")


@pytest.mark.parametrize(
    ("is_pooled", "body", "shared_from", "crashes_max"),
    [(False, b"", 100, 1), (True, b"x", 100, 1), (True, b"", 100, 2), (True, b"", 1, 2)],
)
async def test_a_request_that_crashes_a_replica_is_not_retried_on_all_the_others(
    caddy_program: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_pooled: bool,
    body: bytes,
    shared_from: int,
    crashes_max: int,
) -> None:
    """Only a GET on a pooled connection gets a second replica: Go resends it by itself."""
    monkeypatch.setattr(caddy, "SHARED_HANDLER_ROUTES_MIN", shared_from)
    port = free_port()
    async with contextlib.AsyncExitStack() as stack:
        replicas = [await stack.enter_async_context(Replica(ip, port)) for ip in ADDRESSES]
        running = run_proxy(caddy_program, one_route(port), tmp_path, ADDRESSES)
        http = (await stack.enter_async_context(running)).ports["http"]
        while is_pooled and not all(replica.requests for replica in replicas):
            assert (await send_request(http, "http://b.test/")).status == 200
        response = await send_request(http, "http://b.test/crash", body=body)
        assert 1 <= sum(replica.is_stopped for replica in replicas) <= crashes_max
        assert response.status == 502


async def test_a_request_past_the_route_timeout_gets_504_and_is_not_retried(
    caddy_program: str, tmp_path: Path
) -> None:
    """After the route's timeout the client gets 504."""
    port = free_port()
    async with (
        Replica(ADDRESSES[0], port) as replica,
        run_proxy(caddy_program, one_route(port, timeout_s=0.2), tmp_path, ADDRESSES[:1]) as proxy,
    ):
        assert (await send_request(proxy.ports["http"], "http://b.test/hang")).status == 504
        await wait_until(lambda: replica.requests)
        assert len(replica.requests) == 1


async def test_a_get_survives_a_replica_that_closes_its_idle_connection(
    caddy_program: str, tmp_path: Path
) -> None:
    """A stopping server may close a pooled connection just as a request is sent on it."""
    port = free_port()
    async with (
        Replica(ADDRESSES[0], port) as old,
        Replica(ADDRESSES[1], port),
        run_proxy(caddy_program, one_route(port), tmp_path, ADDRESSES[:2]) as proxy,
    ):
        old.stops_on_reuse = True
        while not old.is_stopped:
            assert (await send_request(proxy.ports["http"], "http://b.test/")).status == 200


@pytest.mark.parametrize("vip", [UNUSED_VIP, ""])
async def test_requests_wait_until_a_service_without_containers_gets_one(
    caddy_program: str, tmp_path: Path, vip: str
) -> None:
    """The service has no container at first. Retried requests keep the route's options."""
    port = free_port()
    config = one_route(port, vip=vip, path="/api", strip_path=True, headers=(("X-Shop", "1"),))
    async with run_proxy(caddy_program, config, tmp_path, ()) as proxy:
        http, upgrade = proxy.ports["http"], ("Connection: Upgrade", "Upgrade: websocket")
        responses = asyncio.gather(
            send_request(http, "http://b.test/api/x"),
            send_request(http, "http://b.test/api/x", *upgrade),
        )
        await wait_until(
            lambda: proxy.dns.asked.total() + proxy.dns.asked_tcp >= 16 or responses.done()
        )
        async with Replica(ADDRESSES[0], port) as replica:
            proxy.dns.addresses = [replica.address]
            page, websocket = await responses
    assert (page.status, page.headers["x-shop"], websocket.status) == (200, "1", 101)
    assert [request.start_line for request in replica.requests] == ["GET /x HTTP/1.1"] * 2


async def test_each_route_has_its_own_retry_timeout(
    caddy_program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also where routes share handlers: one request gives up while an earlier one still waits."""
    monkeypatch.setattr(caddy, "SHARED_HANDLER_ROUTES_MIN", 1)
    port = free_port()
    config = IngressConfig((*one_route(port, 300).targets, *one_route(port, 1, path="/x").targets))
    async with run_proxy(caddy_program, config, tmp_path, ADDRESSES[:1]) as proxy:
        patient = asyncio.create_task(send_request(proxy.ports["http"], "http://b.test/"))
        assert (await send_request(proxy.ports["http"], "http://b.test/x")).status == 503
        async with Replica(ADDRESSES[0], port):
            assert (await patient).status == 200


@contextlib.contextmanager
def hold_connections(address: str, port: int):
    """Leave SYNs unanswered, as a node does for a successor: the listener's backlog is full."""
    with socket.create_server((address, port), backlog=0) as listener, socket.socket() as filler:
        filler.setblocking(False)
        filler.connect_ex((address, port))
        yield listener


@pytest.mark.parametrize("shared_from", [1, 100])
async def test_a_waiting_request_outlasts_a_reload(
    caddy_program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shared_from: int
) -> None:
    """Any project's change of a route reloads the proxy."""
    monkeypatch.setattr(caddy, "SHARED_HANDLER_ROUTES_MIN", shared_from)
    port = free_port()
    async with run_proxy(caddy_program, one_route(port), tmp_path, ADDRESSES[:1]) as proxy:

        def count_queries() -> int:
            return proxy.dns.asked.total() + proxy.dns.asked_tcp

        with hold_connections(ADDRESSES[0], port) as listener:
            response = asyncio.create_task(send_request(proxy.ports["http"], "http://b.test/"))
            await wait_until(count_queries)
            await reload_proxy(tmp_path)
            asked = count_queries()
            await wait_until(lambda: count_queries() >= asked + 8 or response.done())
            # A node goes from holding to serving in one step, and refuses no connect in between.
            async with Replica(ADDRESSES[0], port, listener=listener) as replica:
                assert (await response).status == 200
    assert len(replica.requests) == 1
