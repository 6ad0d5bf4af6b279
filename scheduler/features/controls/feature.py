"""Handles the `ControlServices` RPC."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.errors import InvalidRequest, NotFound
from dray.names import check_project_name, id_bytes
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Feature, Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.features.controls.core import Control, draft_control
from dray.scheduler.features.projects.writes import ProjectWriteHandlers
from dray.scheduler.features.volumes.handlers.inventory import SEARCH_TIMEOUT_S, InventoryHandlers
from dray.scheduler.state.core.closed_routes import list_kept_restrictions, list_lost_auth_warnings
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ChangeKind, ServiceAction, ServiceChange, ServiceSelection

# A start may search the nodes for data. After this time the call is served without the leader.
LEADER_TIMEOUT_S: Final = SEARCH_TIMEOUT_S + 2.0


class ControlHandler(Handlers):
    """One scheduler's handler; the leader's is preferred, since it knows what has exited."""

    @Rpc("ControlServices", Right.DEPLOY, Routing.PREFER_LEADER, forward_timeout_s=LEADER_TIMEOUT_S)
    async def control_services(self, request: cluster_pb2.ControlServicesRequest) -> HandlerResult:
        """Start, stop, restart or remove services; also if the caller goes away meanwhile."""
        return await asyncio.shield(self._control(request, _parse(request)))

    async def _control(
        self, request: cluster_pb2.ControlServicesRequest, control: Control
    ) -> HandlerResult:
        before = self._states.current()

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return draft_control(replace(before, snapshot=snapshot), control, call)

        if control.action is ServiceAction.REMOVE:
            writes = self._app.get(ProjectWriteHandlers)
            result = await writes.commit_release(request, control.project, draft, is_large=True)
        else:
            inventory = self._app.get(InventoryHandlers)
            result = await inventory.commit_with_existing_data(request, draft, is_large=True)
        if not request.write.dry_run:
            result = await self._stop_runs(request, control, result)
        old, new = before.snapshot, result.state.snapshot
        warnings = (
            *list_lost_auth_warnings(old, new),
            *list_kept_restrictions(old, new, control.project),
        )
        return result.with_warnings(warnings)

    async def _stop_runs(
        self, request: cluster_pb2.ControlServicesRequest, control: Control, result: HandlerResult
    ) -> HandlerResult:
        """Stop the awaited runs, and those that a schedule has started just before its stop.

        Runs are no part of the project's write. A repeated call gets here again.
        """
        snapshot, awaited = result.state.snapshot, list(result.reply.awaited)
        names = {change.service for change in awaited if not change.revision}
        stopped = {c.service for c in result.reply.services if control.action is ServiceAction.STOP}
        for name, record in services_of(snapshot, control.project, with_runs=True).items():
            run = record.spec.dray.run
            if run is None or not (name in names or (run.due_unix_s and run.job in stopped)):
                continue
            if name not in names:
                awaited.append(ServiceChange(name, ChangeKind.REMOVED))
            call = cluster_pb2.StopRunRequest(
                header=request.header, write=request.write, project=control.project, run=name
            )
            call.write.request_id = id_bytes(self._environment.ids.new())
            with contextlib.suppress(NotFound):  # it has just ended
                await self._app.get(ProjectWriteHandlers).stop_run(call)
        return replace(result, reply=replace(result.reply, awaited=tuple(awaited)))


def _parse(request: cluster_pb2.ControlServicesRequest) -> Control:
    if request.action not in {action.value for action in ServiceAction}:
        raise InvalidRequest("action is missing or unknown", context={"field": "action"})
    selection = from_proto(request.selection, ServiceSelection, name="selection")
    return Control(
        check_project_name(request.project),
        ServiceAction(request.action),
        tuple(dict.fromkeys(request.services)),
        selection if request.HasField("selection") else None,
        request.includes_orphans,
        request.skip_dependents,
        request.accepts_data_loss,
    )


CONTROLS: Final = Feature(handlers=(ControlHandler,))
