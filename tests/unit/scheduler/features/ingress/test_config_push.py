"""Proxies keep a working configuration while the leader's state is incomplete."""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from dray.clock import ManualClock
from dray.cluster.node_messages import IngressConfig
from dray.daemon.log import get_logger
from dray.scheduler.features.ingress.config_push import push_proxy_configs
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer
from tests.unit.scheduler.features.ingress.builders import ROUTES, with_routes


async def test_no_config_is_pushed_before_the_first_plan_and_a_damaged_key_is_skipped() -> None:
    """One that has not planned yet says nothing; one damaged key leaves the others alone."""
    sealer = Sealer(secrets.token_bytes(KEY_BYTES), secrets.token_bytes)
    whole, other = (
        sealer.seal(IngressKey(host, host.encode(), b"key"))
        for host in ("shop.internal", "shop.example.com")
    )
    damaged = replace(other, private_key=other.private_key[::-1])
    keys = {key.name: key for key in (whole, damaged)}
    mirror: Any = SimpleNamespace(snapshot=replace(with_routes(ROUTES), ingress_keys=keys))
    told: list[IngressConfig] = []
    streams: Any = SimpleNamespace(
        connected_nodes=lambda: ["node"],
        opened_stream_count=1,
        send_ingress_config=lambda _, config: told.append(config),
    )
    proxy = SimpleNamespace(node_id="node", task=SimpleNamespace(stop=None))
    known: Any = None
    clock = ManualClock()
    running = asyncio.create_task(
        push_proxy_configs(mirror, streams, lambda: known, sealer, clock, get_logger("ingress"))
    )
    await clock.advance(1.0)
    assert not told
    known = SimpleNamespace(tasks_of_service=lambda _: [proxy])
    await clock.advance(1.0)
    assert not running.done(), running.exception()
    running.cancel()
    await asyncio.wait({running})
    assert [each.chain for each in told[-1].certificates] == [b"shop.internal"]
    assert len(told[-1].targets) == len(ROUTES)
