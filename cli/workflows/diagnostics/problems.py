"""Fetches the cluster's problems, and tells "none" from "unknown"."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import Problem

UNKNOWN_PROBLEMS: Final = "the problems are unknown: there is no leader"


async def fetch_problems(client: Client, *, with_ended: bool = False) -> tuple[Problem, ...] | None:
    """Return the problems; None: no leader has reported them."""
    reply = await client.list_problems(with_ended=with_ended)
    return reply.problems if reply.header.is_observed else None
