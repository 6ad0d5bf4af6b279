"""Runs lifecycle hooks and stops containers: the only place where the engine is told to stop."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from dray.clock import Clock
from dray.errors import DrayError, NotFound
from dray.model import ContainerSpec, Hook
from dray.node.agent.core.stop_gate import Stop
from dray.node.runtime.core.exits import format_output_tail
from dray.node.runtime.interface import ExecRequest, Runtime

HOOK_OUTPUT_BYTES_MAX: Final = 300  # the end of a failed hook's output that its reason shows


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


async def run_hook(runtime: Runtime, container_id: str, hook: Hook) -> str:
    """Run a lifecycle hook; return how it failed, or an empty string."""
    try:
        return await execute_hook(runtime, container_id, hook)
    except NotFound:
        return ""  # the container has exited, which the next step reports


async def execute_hook(runtime: Runtime, container_id: str, hook: Hook) -> str:
    """Run a hook; return how it failed, or an empty string.

    Raises:
        NotFound: The container does not run.
    """
    request = ExecRequest(
        hook.command,
        user=hook.user,
        working_dir=hook.working_dir,
        environment=tuple((variable.name, variable.value or "") for variable in hook.environment),
        privileged=hook.privileged,
    )
    output = b""
    async with runtime.exec(container_id, request) as session:
        async for _, data in session.output():
            output = (output + data)[-HOOK_OUTPUT_BYTES_MAX:]
        status = await session.exit_code()
    if status == 0:
        return ""
    tail = format_output_tail(output)
    return f"failed with exit code {status}" + (f": {tail}" if tail else "")
