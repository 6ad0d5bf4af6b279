"""Implements `dray volume cancel`, and says that Ctrl-C does not end an operation."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import UsageError


@contextlib.contextmanager
def note_if_interrupted(context: Context, name: str) -> Iterator[None]:
    """Say after Ctrl-C that the operation on a volume goes on."""
    try:
        yield
    except asyncio.CancelledError:
        context.warn(
            f"stopped waiting; if the operation on {name} has begun, the cluster finishes it. "
            f"`dray volume ls` shows it, and `dray volume cancel {name}` ends it"
        )
        raise


async def cancel_operation(name: str, context: Context) -> ExitCode:
    """End the operation that runs on PROJECT/VOLUME."""
    project, _, volume = name.partition("/")
    if not project or not volume:
        raise UsageError(f"{name} is not PROJECT/VOLUME", hint="see `dray volume ls`")
    async with open_client(context) as client:
        reply = await client.cancel_volume_operation(project, volume)
    if reply.has_succeeded:
        context.warn(f"the {reply.kind} of {name} had already succeeded")
        return ExitCode.REFUSED
    print(f"the {reply.kind} of {name} is cancelled", file=context.out)
    return ExitCode.CONVERGED
