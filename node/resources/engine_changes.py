"""Reconnects to the leader when the Docker Engine's version, platform or labels change."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.node.runtime.interface import EngineInfo

__all__ = ["POLL_INTERVAL_S", "report_engine_changes"]

POLL_INTERVAL_S: Final = 1.0


async def report_engine_changes(
    engine: Callable[[], EngineInfo | None], reconnect: Callable[[], Awaitable[None]], clock: Clock
) -> None:
    """Open a new stream after each change, until cancelled: only its Hello describes the engine.

    Args:
        engine: Returns the engine as last seen; None: it has not responded yet.
        reconnect: Opens a new stream.
        clock: Measures time.
    """
    reported = _reported_fields(engine())
    while True:
        await sleep_in_step(clock, POLL_INTERVAL_S)
        if (now := _reported_fields(engine())) != reported:
            reported = now
            await reconnect()


def _reported_fields(engine: EngineInfo | None) -> object:
    """Return the engine fields that a Hello reports."""
    if engine is None:
        return None
    return (engine.version, engine.os, engine.architecture, engine.labels)
