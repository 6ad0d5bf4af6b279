"""Asks before `restart` or `stop` deletes a database that Compose would keep in its container."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.terminal.confirm import ask_yes_no
from dray.cluster.database_losses import describe_database_loss, describe_unknown_loss
from dray.errors import DrayError, FailedPrecondition, InvalidRequest, NotFound, PermissionDenied
from dray.views import DatabaseLoss

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.views import RestartServicesResponse, ScaleServicesResponse

_PREVIEW_TIMEOUT_S: Final = 5.0


async def confirm_deleted_databases(
    context: Context, dry_run: Awaitable[RestartServicesResponse | ScaleServicesResponse]
) -> None:
    """Name the databases that a write would delete, and ask on a terminal; scripts go on.

    If the preview fails, there may be one, so that is said and asked in the same way.

    Raises:
        FailedPrecondition: The user declined.
        DrayError: The request is wrong, so that the write would fail too.
    """
    losses: Sequence[DatabaseLoss] = ()
    problem = ""
    try:
        async with asyncio.timeout(_PREVIEW_TIMEOUT_S):
            reply = await dry_run
    except InvalidRequest, NotFound, PermissionDenied:
        raise
    except DrayError as error:  # the write may still succeed, since it needs no leader
        problem = error.message
    except TimeoutError:
        problem = f"the cluster did not respond within {_PREVIEW_TIMEOUT_S:g} s"
    else:
        losses = reply.database_losses
        if reply.header.is_observed is False:  # only the leader has the nodes' reports
            problem = "there is no leader"
    for loss in losses:
        context.warn(f"warning: {describe_database_loss(loss)}")
    if problem:
        context.warn(f"warning: {describe_unknown_loss(problem)}")
    question = "Delete that data?" if any(loss.path for loss in losses) else "Continue anyway?"
    if (losses or problem) and sys.stdin.isatty() and not ask_yes_no(context, question):
        raise FailedPrecondition("nothing was changed")
