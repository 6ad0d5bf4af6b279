"""Limits of simultaneous calls, and the negotiation of the API's version."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from dray.errors import DeadlineExceeded
from dray.node.runtime.docker.adapter import STUCK_STARTS_MAX, DockerRuntime, concurrent_start_limit
from dray.node.runtime.docker.client import EngineApiError, EngineClient


@pytest.mark.parametrize(("cores", "calls"), [(1, 3), (2, 3), (3, 4), (4, 5), (11, 12), (64, 12)])
def test_concurrent_starts_are_limited_by_core_count(cores: int, calls: int) -> None:
    """One for each core and one to spare, within limits."""
    assert concurrent_start_limit(cores) == calls


async def test_hung_starts_release_their_concurrency_slots_up_to_a_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Their places are free again after a while; with too many of them the others are told."""
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    runtime = DockerRuntime(Path("/nowhere"), answer_timeout_s=0.6)
    async with contextlib.AsyncExitStack() as hanging:
        for _ in range(concurrent_start_limit(2) + STUCK_STARTS_MAX):
            await hanging.enter_async_context(runtime._acquire_start_slot())
        with pytest.raises(DeadlineExceeded, match="busy starting"):
            await hanging.enter_async_context(runtime._acquire_start_slot())
    async with contextlib.AsyncExitStack() as others:
        for _ in range(concurrent_start_limit(2)):
            await others.enter_async_context(runtime._acquire_start_slot())
        assert runtime._start_semaphore.locked()
    await runtime.close()


async def test_the_api_version_is_renegotiated_after_an_engine_upgrade(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Docker 29 refuses what was agreed with 20.10; that is no fault of whom the call is about."""
    client = EngineClient(Path("/nowhere"), answer_timeout_s=1.0)
    versions = iter(["1.41", "1.51"])
    targets = []

    async def answer(_method: str, target: str, *_: object) -> object:
        targets.append(target)
        if target == "/version":
            return {"ApiVersion": next(versions)}
        if target.startswith("/v1.41/"):
            text = "client version 1.41 is too old. Minimum supported API version is 1.44"
            raise EngineApiError(400, text)
        return "done"

    monkeypatch.setattr(client, "_call", answer)
    assert await client.call("GET", "/info") == "done"
    assert targets == ["/version", "/v1.41/info", "/version", "/v1.48/info"]


async def test_the_latest_info_is_not_limited_to_the_negotiated_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The engine omits `FirewallBackend` below API 1.49."""
    client = EngineClient(Path("/nowhere"), answer_timeout_s=1.0)

    async def respond(_method: str, target: str) -> object:
        return {"ApiVersion": "1.55"} if target == "/version" else {"target": target}

    monkeypatch.setattr(client, "_call", respond)
    assert await client.fetch_latest_info() == {"target": "/v1.55/info"}
