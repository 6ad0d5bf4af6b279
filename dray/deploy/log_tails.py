"""Fetches the last log lines of tasks that keep exiting, to show after a failed wait."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.errors import DrayError

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import RestartExplanation

__all__ = ["fetch_log_tails"]

SERVICES_SHOWN_MAX: Final = 3  # they fit a terminal, and the first is usually the cause
LOG_TAIL_LINES: Final = 5
FETCH_TIMEOUT_S: Final = 5.0  # short: the user has already waited out the command's timeout


async def fetch_log_tails(client: Client, project: str, services: Sequence[str]) -> list[str]:
    """Return the last log lines of one task of each service, under its name.

    Args:
        client: The cluster.
        project: Their project.
        services: Those that are not as they should be, the most important first.
    """
    fetches = (
        _fetch_service_tail(client, project, service) for service in services[:SERVICES_SHOWN_MAX]
    )
    try:
        async with asyncio.timeout(FETCH_TIMEOUT_S):
            return [line for lines in await asyncio.gather(*fetches) for line in lines]
    except TimeoutError:
        return []


async def _fetch_service_tail(client: Client, project: str, service: str) -> list[str]:
    try:
        reply = await client.explain_service(project, service, LOG_TAIL_LINES)
    except DrayError:
        return []  # the failure itself was reported; this is only extra
    return next(
        (_format_tail(restarting) for restarting in reply.restarting if restarting.log_lines), []
    )


def _format_tail(explanation: RestartExplanation) -> list[str]:
    slot = f"{explanation.slot.service}.{explanation.slot.slot}"
    texts = [entry.line.decode(errors="replace").rstrip("\r") for entry in explanation.log_lines]
    return [f"last output of {slot} on {explanation.node}:", *(f"    {text}" for text in texts)]
