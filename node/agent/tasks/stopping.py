"""Carries out the stop gate's decisions: the only place where the engine is told to stop."""

from __future__ import annotations

import asyncio
import contextlib

from dray.clock import Clock
from dray.errors import DrayError
from dray.model import ContainerSpec
from dray.node.agent.core.stop_gate import Stop
from dray.node.agent.tasks.hooks import run_hook
from dray.node.runtime.interface import Runtime

__all__ = ["stop_container"]


async def stop_container(
    runtime: Runtime, clock: Clock, container_id: str, spec: ContainerSpec, decision: Stop
) -> None:
    """Stop a container; a graceful stop first runs the pre_stop hooks, within the grace period.

    Failures of hooks are ignored.
    """
    grace_s = 0.0 if decision.cause.is_immediate else spec.stop_grace_s
    if decision.cause.is_graceful and spec.pre_stop:
        started_at_s = clock.monotonic_s()
        with contextlib.suppress(TimeoutError, DrayError):
            async with asyncio.timeout(grace_s):
                for hook in spec.pre_stop:
                    await run_hook(runtime, container_id, hook)
        grace_s = max(0.0, grace_s - (clock.monotonic_s() - started_at_s))
    await runtime.stop(container_id, signal="", grace_s=grace_s)
