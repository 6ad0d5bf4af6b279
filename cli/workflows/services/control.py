"""Sends a start, stop, restart or removal to the manager, asks its question, and waits."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.cli.terminal.confirm import require_confirmation
from dray.cli.views.changes import ChangesView
from dray.cli.workflows.wait.converged import report_changes, select_goal, wait_for_changes
from dray.errors import FailedPrecondition
from dray.views import ControlServicesResponse, ServiceAction, WaitGoal, WriteKind

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client, Write
    from dray.views import ServiceSelection

_VERB_AND_KIND_BY_ACTION: Final = {
    ServiceAction.START: ("starting", WriteKind.SCALING),
    ServiceAction.STOP: ("stopping", None),
    ServiceAction.RESTART: ("restarting", WriteKind.RESTART),
}


@dataclass(slots=True)
class ServiceControl:
    """One command's call of `Client.control_services`, whose arguments the attributes are."""

    client: Client
    context: Context
    args: argparse.Namespace
    project: str
    action: ServiceAction
    names: Sequence[str]
    selection: ServiceSelection | None = None
    includes_orphans: bool = False
    skip_dependents: bool = False
    accepts_data_loss: bool = False

    async def send(self, write: Write) -> ControlServicesResponse:
        """Make the call. If it would delete a database, ask; a yes also holds for later calls."""
        try:
            reply = await self.client.control_services(
                self.project,
                self.action,
                self.names,
                write,
                selection=self.selection,
                includes_orphans=self.includes_orphans,
                skip_dependents=self.skip_dependents,
                accepts_data_loss=self.accepts_data_loss,
            )
        except FailedPrecondition as refusal:
            if self.accepts_data_loss or not (loss := refusal.context.get("data_loss")):
                raise
            for line in refusal.message.splitlines():
                self.context.warn(f"warning: {line}")
            question = "Delete that data?" if loss == "known" else "Continue anyway?"
            require_confirmation(self.args, self.context, question)
            self.accepts_data_loss = True
            return await self.send(write)
        if not write.dry_run:
            for note in reply.notes:
                self.context.warn(note)
        return reply

    async def report_and_wait(self, reply: ControlServicesResponse) -> ExitCode:
        """Print what has changed, and wait for it unless `--detach` is given."""
        args, (verb, kind) = self.args, _VERB_AND_KIND_BY_ACTION[self.action]
        if reply.services:
            view = ChangesView(self.project, reply.revision, reply.services)
            report_changes(self.context, args, view, verb)
        if self.action is ServiceAction.START and reply.awaited and not args.detach:
            names = ", ".join(change.service for change in reply.awaited)
            self.context.warn(f"started earlier, but not ready: {names}; waiting")
        goal = WaitGoal.STOPPED if self.action is ServiceAction.STOP else select_goal(args)
        view = ChangesView(self.project, reply.revision, (*reply.services, *reply.awaited))
        return await wait_for_changes(self.client, self.context, args, view, goal, kind)
