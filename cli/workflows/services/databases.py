"""Asks before `restart` or `stop` deletes a database that Compose would keep in its container."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Final

from dray.cli.terminal.confirm import ask_yes_no
from dray.cluster.notices import DELETED_DATABASE_WARNING
from dray.errors import DrayError, FailedPrecondition

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.views import RestartServicesResponse, ScaleServicesResponse

_PREVIEW_TIMEOUT_S: Final = 5.0


async def confirm_deleted_databases(
    context: Context, dry_run: Awaitable[RestartServicesResponse | ScaleServicesResponse]
) -> None:
    """Name the databases that a write would delete, and ask on a terminal; scripts go on.

    Raises:
        FailedPrecondition: The user declined.
    """
    try:
        async with asyncio.timeout(_PREVIEW_TIMEOUT_S):
            warnings = (await dry_run).header.warnings
    except (DrayError, TimeoutError):  # the write needs no leader, and reports its own errors
        return
    deleted = [text for text in warnings if text.startswith(DELETED_DATABASE_WARNING)]
    for text in deleted:
        context.warn(f"warning: {text}")
    if deleted and sys.stdin.isatty() and not ask_yes_no(context, "Delete that data?"):
        raise FailedPrecondition("nothing was changed")
