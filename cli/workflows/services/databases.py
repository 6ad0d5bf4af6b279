"""Asks before `stop` or `restart` deletes a database in a container that does not start again."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.terminal.confirm import require_confirmation
from dray.client import Write
from dray.cluster.database_losses import describe_database_loss, describe_unknown_loss
from dray.errors import DrayError, InvalidRequest, NotFound, PermissionDenied
from dray.model import JOB_KINDS
from dray.views import DatabaseLoss

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.model import ServiceSpec

_PREVIEW_TIMEOUT_S: Final = 5.0


async def confirm_deleted_databases(
    client: Client,
    args: argparse.Namespace,
    context: Context,
    project: str,
    specs: Iterable[ServiceSpec],
) -> None:
    """Name the databases that a stop of these services would delete, and ask.

    If the preview fails, there may be one, so that is said and asked in the same way.

    Raises:
        DrayError: It is not confirmed, or the request is wrong, so that the stop would fail too.
    """
    replicas = {
        spec.name: 0
        for spec in specs
        if not (spec.keeps_containers or spec.is_stopped or spec.mode.kind in JOB_KINDS)
    }
    if not replicas:
        return
    losses: Sequence[DatabaseLoss] = ()
    problem = ""
    try:
        async with asyncio.timeout(_PREVIEW_TIMEOUT_S):
            reply = await client.scale_services(
                project, replicas, Write(dry_run=True), is_stop=True
            )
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
    if losses or problem:
        require_confirmation(args, context, question)
