"""Handles the RPC `ApplyCompose`."""

from __future__ import annotations

import dataclasses
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.convert import from_proto, refuse_unknown_fields
from dray.errors import InvalidRequest
from dray.scheduler.api.calls import authorize_project
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.projects.compose.bundle import ComposeBundle
from dray.scheduler.features.projects.compose.deployer import ComposeDeployer
from dray.scheduler.state.environment import HandlerResult
from dray.views import ApplyComposeResponse, ProjectFile

__all__ = ["apply_compose"]

LIST_ITEMS_MAX: Final = 2_000  # of each list in a request; they are decoded on the event loop


async def apply_compose(
    deployer: ComposeDeployer, request: cluster_pb2.ApplyComposeRequest
) -> HandlerResult:
    """Load the request's files and apply their project, or preview the result."""
    bundle = _parse_bundle(request)
    intent = WriteIntent.from_request(request_id_of(request.write), request)
    options = cluster_pb2.ApplyProjectRequest(
        header=request.header,
        write=request.write,
        remove_absent_services=request.remove_absent_services,
        registry_credentials=request.registry_credentials,
        force_replace=request.force_replace,
    )
    loaded = await deployer.load(bundle, request.header.caller, authorize_project)
    result = await deployer.apply(
        loaded, options, dataclasses.replace(intent, method="ApplyProject"), authorize_project
    )
    applied = result.reply
    fields = {field.name: getattr(applied, field.name) for field in dataclasses.fields(applied)}
    response = ApplyComposeResponse(**fields, project=loaded.project.name)
    return dataclasses.replace(result, reply=response)


def _parse_bundle(request: cluster_pb2.ApplyComposeRequest) -> ComposeBundle:
    for field, value in request.ListFields():
        if field.is_repeated and len(value) > LIST_ITEMS_MAX:
            message = f"{field.name} has {len(value)} items; the limit is {LIST_ITEMS_MAX}"
            raise InvalidRequest(message, context={"field": field.name})
    options = cluster_pb2.ApplyComposeRequest()
    options.CopyFrom(request)
    options.ClearField("header")  # a newer client may add to it
    refuse_unknown_fields(options, name="request")
    if not request.files:
        raise InvalidRequest("files is empty", context={"field": "files"})
    if request.pull not in ("", "always", "missing"):
        raise InvalidRequest("pull must be always, missing or empty", context={"field": "pull"})
    return ComposeBundle(
        files=tuple(from_proto(file, ProjectFile, name="files") for file in request.files),
        compose_files=tuple(request.compose_files),
        project_name=request.project,
        project_directory=request.project_directory,
        env_files=tuple(request.env_files),
        profiles=tuple(request.profiles),
        variables={pair.key: pair.value for pair in request.variables},
        allow_ignored=request.allow_ignored,
        force_replace=request.force_replace,
        pull=request.pull,
    )
