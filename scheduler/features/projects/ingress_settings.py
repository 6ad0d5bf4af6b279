"""Handles the RPC that enables the ingress, or changes single settings of it."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.ingress import PROXY
from dray.convert import from_proto, refuse_unknown_fields
from dray.errors import RevisionConflict
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import CURRENT_CALL, Routing, Rpc
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.contents import build_content_reader
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.ingress.certificates import read_eab_key
from dray.scheduler.features.ingress.core.settings import (
    build_project,
    merge_settings,
    read_settings,
)
from dray.scheduler.features.projects.pipeline.handlers import DeployHandlers
from dray.scheduler.state.core.ingress.routes import acme_settings
from dray.scheduler.state.core.lookup import project_spec
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.keys import project_key
from dray.utils.partial_update import check_changed_names
from dray.views import IngressSettings, UpdateIngressResponse

_CONFLICT_RETRIES_MAX: Final = 5


class IngressSettingsHandlers(Handlers):
    """Applies the proxies' project through the write path of projects."""

    @Rpc("UpdateIngress", Right.DEPLOY, Routing.LOCAL, Rule.NO_PROJECT)
    async def update_ingress(self, request: cluster_pb2.UpdateIngressRequest) -> HandlerResult:
        """Change the named settings, and keep the others."""
        CURRENT_CALL.get().authorize_project(PROXY.project)
        refuse_unknown_fields(request.settings, name="settings")
        check_changed_names(request.changed, IngressSettings)
        for _ in range(0 if request.write.HasField("if_revision") else _CONFLICT_RETRIES_MAX):
            with contextlib.suppress(RevisionConflict):  # the next attempt merges with that write
                return await self._merge_and_apply(request)
        return await self._merge_and_apply(request)

    async def _merge_and_apply(self, request: cluster_pb2.UpdateIngressRequest) -> HandlerResult:
        environment, snapshot = self._environment, self._environment.mirror.snapshot
        deployed = project_spec(snapshot, PROXY.project) if acme_settings(snapshot) else None
        read_secret = build_content_reader(environment.store, environment.sealer)
        stored = read_settings(deployed, await read_eab_key(snapshot, read_secret))
        given = from_proto(request.settings, IngressSettings, name="settings")
        settings = merge_settings(stored, given, request.changed)
        apply = cluster_pb2.ApplyProjectRequest(header=request.header, write=request.write)
        if not apply.write.HasField("if_revision"):
            apply.write.if_revision = snapshot.mod_revisions.get(project_key(PROXY.project), 0)
        intent = WriteIntent.from_request(request_id_of(request.write), request)
        result = await self._app.get(DeployHandlers).apply_spec(
            apply, build_project(settings), replace(intent, method="ApplyProject")
        )
        reply = UpdateIngressResponse(
            revision=result.reply.revision,
            services=result.reply.services,
            settings=replace(settings, acme_eab_key=""),
        )
        return replace(result, reply=reply)
