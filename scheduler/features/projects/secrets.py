"""Handles the RPCs that store, list and remove the values of secrets."""

from __future__ import annotations

import dataclasses

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.model import ProjectSource
from dray.names import check_project_name
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.core.rules.kept_secrets import (
    list_deployed_secrets,
    list_kept_secrets,
    remove_kept_secret,
)
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.projects.core.secrets import apply_with_users, build_secret_change
from dray.scheduler.features.projects.writes import ProjectWriteHandlers
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.records import ContentRecord
from dray.views import ChangeKind, ListSecretsResponse, SetSecretResponse, StoredSecret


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

    @Rpc("ListSecrets", Right.READ, Routing.PREFER_LEADER)
    async def list_secrets(self, request: cluster_pb2.ListSecretsRequest) -> HandlerResult:
        """Return the secrets that have a value, without decrypting any."""
        state, project = self._states.current(), request.project
        snapshot, source = state.snapshot, ProjectSource(git_remotes=tuple(request.git_remotes))
        names = [check_project_name(project)] if project else snapshot.projects
        deployed = {(name, ref) for name in names for ref in list_deployed_secrets(snapshot, name)}
        secrets = [
            StoredSecret(name, ref.key, ref.name) for name, ref in deployed if ref.size_bytes
        ]
        for kept in list_kept_secrets(snapshot, project, parse_user_name(request.header.caller)):
            if not kept.is_for_source(source) or (kept.project, kept.ref) in deployed:
                continue
            if item := (await self._environment.store.get(kept.store_key)).item:
                set_unix_s = decode_as(item, ContentRecord).created_unix_s
                secrets.append(
                    StoredSecret(kept.project, kept.ref.key, kept.ref.name, True, set_unix_s)
                )
        secrets.sort(key=lambda secret: (secret.project, secret.key, secret.is_kept))
        return HandlerResult(ListSecretsResponse(secrets=tuple(secrets)), state)

    @Rpc("RemoveKeptSecret", Right.DEPLOY, rules=Rule.TASK_WRITE)
    async def remove_kept_secret(
        self, request: cluster_pb2.RemoveKeptSecretRequest
    ) -> HandlerResult:
        """Delete a secret that has left its project."""
        project = check_project_name(request.project)
        return await self._writer.commit_or_dry_run(
            request,
            lambda snapshot, call: remove_kept_secret(snapshot, project, request.key, call.user),
        )
