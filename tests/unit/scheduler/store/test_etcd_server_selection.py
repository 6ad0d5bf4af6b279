"""Which server of etcd a call goes to, and how long it waits for one: in virtual time."""

from __future__ import annotations

import asyncio
import random
from typing import cast

import pytest

from dray.addresses import HostPort
from dray.daemon.log import get_logger
from dray.errors import Unavailable
from dray.scheduler.store.etcd.calls import (
    CallEffect,
    EtcdEndpoint,
    EtcdEndpointPool,
    EtcdTimeouts,
    NotApplied,
)
from tests.simulation.scheduler.virtual_time_loop import VirtualLoop, run_virtual


class Machine:
    """A server whose machine is on or off; connecting to one that is off is answered by nobody."""

    def __init__(self, address: HostPort, slow_s: float) -> None:
        self.address = address
        self._up_at_s = slow_s  # infinite: it is off

    async def wait_until_connected(self, connect_s: float) -> None:
        """Wait for a connection, which goes on being made when nobody waits any more."""
        now_s = asyncio.get_running_loop().time()
        await asyncio.sleep(min(connect_s, max(0.0, self._up_at_s - now_s)))
        if now_s + connect_s < self._up_at_s:
            raise NotApplied(f"{self.address}: no connection in {connect_s:g} s")


def called_after_s(monkeypatch: pytest.MonkeyPatch, *slow_s: float) -> tuple[float, int]:
    """Call servers that take so long to be reached; return when, and which, was called."""
    machines = {HostPort("10.0.0.1", number): each for number, each in enumerate(slow_s, 1)}
    monkeypatch.setattr(EtcdEndpointPool, "_endpoint", lambda _, at: Machine(at, machines[at]))

    async def main(loop: VirtualLoop) -> tuple[float, int]:
        endpoints = EtcdEndpointPool(
            list(machines),
            None,
            insecure=True,
            rng=random.Random(1),
            limits=EtcdTimeouts(),
            log=get_logger(__name__),
        )

        async def attempt(endpoint: EtcdEndpoint, left_s: float) -> int:
            assert left_s > 0
            return cast("Machine", endpoint).address.port

        port = await endpoints.call_with_failover(
            attempt, what="a call", effect=CallEffect.NON_IDEMPOTENT_WRITE
        )
        return loop.time(), port

    return run_virtual(main)


OFF = float("inf")


def test_a_call_fails_over_quickly_from_a_powered_off_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The next server is asked long before the limit for a connection."""
    after_s, port = called_after_s(monkeypatch, OFF, 0.0)
    assert port == 2
    assert after_s < 0.5


def test_a_server_that_is_slow_to_answer_is_reached(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each round waits longer, and the connection goes on being made."""
    after_s, port = called_after_s(monkeypatch, 1.5)
    assert port == 1
    assert after_s < 2.0


def test_a_call_raises_unavailable_when_all_servers_are_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After `away_s`, and nothing was changed."""
    with pytest.raises(Unavailable):
        called_after_s(monkeypatch, OFF, OFF, OFF)


def test_a_read_survives_the_removal_of_its_server(monkeypatch):
    """Closing a gRPC channel cancels its calls: the caller retries at another server."""
    monkeypatch.setattr(EtcdEndpointPool, "_endpoint", lambda _, at: Machine(at, 0.0))
    asked = []

    async def attempt(endpoint, _):
        asked.append(endpoint.address)
        if len(asked) == 1:
            raise asyncio.CancelledError
        return "value"

    async def main(_):
        addresses = [HostPort("10.0.0.1", port) for port in (1, 2)]
        rng, log = random.Random(1), get_logger(__name__)
        endpoints = EtcdEndpointPool(
            addresses, None, insecure=True, rng=rng, limits=EtcdTimeouts(), log=log
        )
        return await endpoints.call_with_failover(
            attempt, what="a read", effect=CallEffect.READ_ONLY
        )

    assert run_virtual(main) == "value"
    assert len(set(asked)) == 2
