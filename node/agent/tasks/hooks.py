"""Runs a container's post_start and pre_stop lifecycle hooks."""

from __future__ import annotations

from typing import Final

from dray.errors import NotFound
from dray.model import Hook
from dray.node.runtime.core.output_tail import format_output_tail
from dray.node.runtime.interface import ExecRequest, Runtime

__all__ = ["HOOK_OUTPUT_BYTES_MAX", "execute_hook", "run_hook"]

HOOK_OUTPUT_BYTES_MAX: Final = 300  # the end of a failed hook's output that its reason shows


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
