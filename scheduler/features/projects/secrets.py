"""Handles the RPC that stores the value of a secret."""

from __future__ import annotations

import dataclasses

from dray.api.v1 import cluster_pb2
from dray.names import check_project_name
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Rpc
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.projects.core.secrets import apply_with_users, build_secret_change
from dray.scheduler.features.projects.writes import ProjectWriteHandlers
from dray.scheduler.state.environment import HandlerResult
from dray.views import ChangeKind, SetSecretResponse


class SecretHandlers(Handlers):
    """Sets secrets through the write path of projects, with all of its checks."""

    @Rpc("SetSecret", Right.DEPLOY)
    async def set_secret(self, request: cluster_pb2.SetSecretRequest) -> HandlerResult:
        """Store a secret's value, and update the services that use it."""
        check_project_name(request.project)
        snapshot = self._environment.mirror.snapshot
        spec = build_secret_change(snapshot, request.project, request.key, request.content)
        apply = cluster_pb2.ApplyProjectRequest(
            header=request.header, write=request.write, is_partial=True
        )
        apply.project.name = request.project
        intent = WriteIntent.from_request(request_id_of(request.write), request)
        result = await self._app.get(ProjectWriteHandlers).apply_spec(
            apply,
            spec,
            dataclasses.replace(intent, method="ApplyProject"),
            apply_with_users,
            sets_secrets=True,
        )
        applied = result.reply
        response = SetSecretResponse(
            header=applied.header,
            revision=applied.revision,
            services=tuple(item for item in applied.services if item.kind is not ChangeKind.KEPT),
            is_repeated=applied.is_repeated,
        )
        return dataclasses.replace(result, reply=response)
