"""Has a node signal a container or list its processes, which needs no program in the image."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dray.errors import InvalidRequest, Unimplemented
from dray.wire_versions import WireMinor

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import ExecStart


async def ask_container(client: Client, start: ExecStart) -> bytes:
    """Send a request with `signal` or `lists_processes`, and return the node's response.

    Raises:
        DrayError: The container does not run, or the cluster is of an older release.
    """
    try:
        async with client.exec(start) as session:
            return b"".join([output.stdout or b"" async for output in session.output()])
    except InvalidRequest:
        if (await client.get_cluster_info()).wire_minor >= WireMinor.MAIN_PROCESS:
            raise
    raise Unimplemented("the cluster is older than this command", hint="see `dray cluster upgrade`")
