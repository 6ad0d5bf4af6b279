"""Fetches the cluster's problems, and tells "none" from "unknown"."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dray.errors import DrayError, ErrorCode

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import Diagnosis, Problem

UNKNOWN_PROBLEMS: Final = (
    "the problems are unknown: there is no leader, or it runs an older release"
)
# The cluster's status is worth showing without them.
_UNANSWERED: Final = (ErrorCode.UNIMPLEMENTED, ErrorCode.UNAVAILABLE, ErrorCode.DEADLINE_EXCEEDED)


async def fetch_problems(client: Client, *, with_ended: bool = False) -> tuple[Problem, ...] | None:
    """Return the problems; None: no leader has reported them."""
    try:
        reply = await client.list_problems(with_ended=with_ended)
    except DrayError as error:
        if error.code is not ErrorCode.UNIMPLEMENTED:
            raise
        return None
    return reply.problems if reply.header.is_observed else None


async def fetch_diagnosis(
    client: Client, *, with_ended: bool = False, is_diagnosed: bool = True
) -> tuple[tuple[Problem, ...] | None, Diagnosis | None]:
    """Return the problems as `fetch_problems` does, and the diagnosis of a newer scheduler."""
    try:
        reply = await client.list_problems(with_ended=with_ended, with_diagnosis=is_diagnosed)
    except DrayError as error:
        if error.code not in _UNANSWERED:
            raise
        return None, None
    return reply.problems if reply.header.is_observed else None, reply.diagnosis
