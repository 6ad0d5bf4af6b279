"""Tells the user of a project's first `dray up` that Compose still runs it."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

from dray.errors import DrayError

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client

TIMEOUT_S: Final = 1.5  # a silent node must not delay every first deployment


async def warn_if_compose_runs(client: Client, context: Context, project: str) -> None:
    """Name `dray import compose` to a user who may list the nodes' other containers."""
    # It is only advice: the scheduler and the nodes refuse a second database server.
    with contextlib.suppress(DrayError, TimeoutError):
        async with asyncio.timeout(TIMEOUT_S):
            listed = (await client.list_compose_projects(project)).projects
        if nodes := [found.node for found in listed if found.running_count]:
            context.warn(
                f"warning: `docker compose` runs {project} on {', '.join(nodes)}; `dray import "
                "compose` takes it over with its data and ports, and `dray up` does not"
            )
