"""Asks before `restart` or `stop` deletes a database that Compose would keep in its container."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Final

from dray.cli.terminal.confirm import ask_yes_no
from dray.cluster.notices import DELETED_DATABASE_WARNING, UNKNOWN_DATABASE_WARNING
from dray.errors import DrayError, FailedPrecondition, InvalidRequest, NotFound, PermissionDenied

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
    deleted, problem = list[str](), ""
    try:
        async with asyncio.timeout(_PREVIEW_TIMEOUT_S):
            header = (await dry_run).header
    except (InvalidRequest, NotFound, PermissionDenied):
        raise
    except DrayError as error:  # the write may still succeed, since it needs no leader
        problem = error.message
    except TimeoutError:
        problem = f"the cluster did not respond within {_PREVIEW_TIMEOUT_S:g} s"
    else:
        deleted = [text for text in header.warnings if text.startswith(DELETED_DATABASE_WARNING)]
        prefix = f"{UNKNOWN_DATABASE_WARNING}: "
        problem = "; ".join(t.removeprefix(prefix) for t in header.warnings if t.startswith(prefix))
        if header.is_observed is False:  # only the leader has the nodes' reports
            problem = "there is no leader"
    for text in deleted:
        context.warn(f"warning: {text}")
    if problem:
        context.warn(f"warning: {UNKNOWN_DATABASE_WARNING}: {problem}")
    question = "Delete that data?" if deleted else "Continue anyway?"
    if (deleted or problem) and sys.stdin.isatty() and not ask_yes_no(context, question):
        raise FailedPrecondition("nothing was changed")
