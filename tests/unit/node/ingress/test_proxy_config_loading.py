"""The node loads configurations into its proxy, and handles refusals."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from dray.clock import ManualClock
from dray.cluster.ingress import CONFIG
from dray.cluster.node_messages import IngressConfig, IngressReport, IngressTarget
from dray.daemon.log import get_logger
from dray.model import IngressRoute, ServiceKey
from dray.node.features.ingress.proxy import RETRY_INTERVAL_S, ProxyConfigurator


async def test_a_rejected_config_is_not_saved_for_the_next_proxy_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would serve nobody: its file stays as the last one that it took."""
    clock = ManualClock()
    asked: asyncio.Queue[bytes] = asyncio.Queue()

    async def load(_: ProxyConfigurator, data: bytes) -> str | None:
        asked.put_nowait(data)
        return "no" if asked_for.has_access_log else None

    monkeypatch.setattr(ProxyConfigurator, "_post_config", load)
    proxy = ProxyConfigurator(
        tmp_path / "run", tmp_path, lambda: "10.0.0.1:53", clock, get_logger("ingress")
    )
    running = asyncio.create_task(proxy.run())
    asked_for = IngressConfig(is_served=True)
    proxy.set_config(asked_for)
    taken = await asked.get()
    asked_for = IngressConfig(is_served=True, has_access_log=True)
    proxy.set_config(asked_for)
    refused = await asked.get()
    await clock.advance(RETRY_INTERVAL_S)
    assert await asked.get() == refused != taken
    file = tmp_path / "run" / "ingress" / CONFIG
    assert await asyncio.to_thread(file.read_bytes) == taken
    running.cancel()
    await asyncio.wait({running})


async def test_stream_close_delay_is_dropped_for_a_proxy_that_rejects_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is asked once whether it can keep WebSockets, until another one starts."""
    asked: list[bool] = []
    is_there = True

    async def load(_: ProxyConfigurator, data: bytes) -> str | None:
        asked.append(b"stream_close_delay" in data)
        if not is_there:
            return ""
        return 'json: unknown field "stream_close_delay"' if asked[-1] else None

    monkeypatch.setattr(ProxyConfigurator, "_post_config", load)
    route = IngressTarget(ServiceKey("shop", "web"), "", IngressRoute("a.test", 80))
    told = IngressConfig((route,), is_served=True)
    log = get_logger("ingress")
    proxy = ProxyConfigurator(tmp_path / "run", tmp_path, lambda: "10.0.0.1:53", ManualClock(), log)
    assert await proxy.load_config(told, b"") is None
    assert await proxy.load_config(told, b"") is None
    is_there = False
    assert await proxy.load_config(told, b"") == ""
    is_there = True
    assert await proxy.load_config(told, b"") is None
    assert asked == [True, False, False, False, True, False]


async def test_a_load_error_is_reported_and_logged_without_its_json(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Caddy wraps its message in an object."""
    reject = AsyncMock(return_value='{"error":"address in use"}\n')
    monkeypatch.setattr(ProxyConfigurator, "_post_config", reject)
    log = Mock()
    reports: asyncio.Queue[IngressReport] = asyncio.Queue()
    proxy = ProxyConfigurator(tmp_path / "run", tmp_path, lambda: "10.0.0.1:53", ManualClock(), log)
    tasks = asyncio.create_task(proxy.run()), asyncio.create_task(proxy.send_reports(reports.put))
    await reports.get()
    proxy.set_config(IngressConfig(is_served=True))
    report = await reports.get()
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert report == IngressReport((), "address in use")
    assert log.warning.call_args.kwargs == {"error": "address in use"}
