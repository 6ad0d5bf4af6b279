"""Has a node signal, pause or list a container's processes, which needs no program there."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import ExecStart


async def ask_container(client: Client, start: ExecStart) -> bytes:
    """Send a request that runs no command, and return the node's response.

    Raises:
        DrayError: The container does not run.
    """
    async with client.exec(start) as session:
        return b"".join([output.stdout or b"" async for output in session.output()])
