"""Runs lifecycle hooks and stops containers: the only place where the engine is told to stop."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from dray.clock import Clock
from dray.cluster.confidential import describe_hook
from dray.cluster.quotes import add_quote
from dray.errors import DrayError, NotFound
from dray.model import ContainerSpec, Hook
from dray.node.agent.core.stop_gate import Stop, StopCause
from dray.node.agent.tasks.known_secrets import list_passwords
from dray.node.runtime.core.exits import OUTPUT_BYTES_MAX, format_output_tail
from dray.node.runtime.interface import ExecRequest, Runtime
from dray.utils.secret_text import hide_known_values

HOOK_OUTPUT_BYTES_MAX: Final = 300  # the end of a failed hook's output that its reason shows
PRE_STOP_TIMEOUT_MIN_S: Final = 10.0  # of an ordered stop, so that `-t 0` does not skip the hooks


async def stop_container(
    runtime: Runtime,
    clock: Clock,
    container_id: str,
    spec: ContainerSpec,
    decision: Stop,
    hidden: Collection[str] = (),
) -> str:
    """Stop a container; return how a pre_stop hook failed, or an empty string.

    A graceful stop first runs the hooks. In an ordered one they have a grace period of their own;
    otherwise a shutdown or a client is waiting, and they share the container's.

    Args:
        hidden: The values that the result must not show.
    """
    grace_s = 0.0 if decision.cause.is_immediate else spec.stop_grace_s
    failure = ""
    if decision.cause.is_graceful and spec.pre_stop:
        is_ordered, started_at_s = decision.cause is StopCause.ORDERED, clock.monotonic_s()
        timeout_s = max(grace_s, PRE_STOP_TIMEOUT_MIN_S) if is_ordered else grace_s
        failure = await _run_pre_stop_hooks(runtime, container_id, spec.pre_stop, timeout_s, hidden)
        if not is_ordered:
            grace_s = max(0.0, grace_s - (clock.monotonic_s() - started_at_s))
    await runtime.stop(container_id, signal="", grace_s=grace_s)
    return failure


async def _run_pre_stop_hooks(
    runtime: Runtime,
    container_id: str,
    hooks: tuple[Hook, ...],
    timeout_s: float,
    hidden: Collection[str],
) -> str:
    """Return the first failure. Later hooks still run, because the container stops anyway."""
    results = []
    try:
        async with asyncio.timeout(timeout_s):
            for hook in hooks:
                result = await run_hook(runtime, container_id, hook, hidden)
                results.append(result)
    except TimeoutError:
        results.append(f"did not finish within {timeout_s:g} s; raise stop_grace_period")
    except DrayError as error:
        results.append(f"could not run: {error}")
    for hook, result in zip(hooks, results, strict=False):
        if result:
            return f"pre_stop `{describe_hook(hook)}` {result}"
    return ""


async def run_hook(runtime: Runtime, container_id: str, hook: Hook, hidden: Collection[str]) -> str:
    """Run a lifecycle hook; return how it failed, or an empty string."""
    try:
        return await execute_hook(runtime, container_id, hook, hidden)
    except NotFound:
        return ""  # the container has exited, which the next step reports


async def execute_hook(
    runtime: Runtime, container_id: str, hook: Hook, hidden: Collection[str]
) -> str:
    """Run a hook; return how it failed, or an empty string.

    Args:
        hidden: The values that the result must not show, besides the hook's own variables.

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
            output = (output + data)[-OUTPUT_BYTES_MAX:]
        status = await session.exit_code()
    if status == 0:
        return ""
    output = hide_known_values(output, (*hidden, *list_passwords(hook.environment)))
    tail = format_output_tail(output[-HOOK_OUTPUT_BYTES_MAX:])
    return add_quote(f"failed with exit code {status}", tail)
