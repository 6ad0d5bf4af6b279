"""Returns projects, and receives and splits those that are too large for one gRPC message."""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final

from google.protobuf.message import Message

from dray.api.v1 import cluster_pb2, spec_pb2
from dray.convert import from_proto, refuse_unknown_fields, to_proto
from dray.convert.wire import (
    MESSAGE_BYTES_MAX,
    PAGE_ITEMS_MAX,
    PROJECT_BYTES_MAX,
    PROJECT_CHUNK_BYTES,
)
from dray.errors import DeadlineExceeded, InvalidRequest, ResourceExhausted
from dray.model import ProjectSpec, ServiceSpec
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.state.core.lookup import find_project, project_spec, services_of
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.shared_environments import environment_bytes, environment_of
from dray.views import GetProjectResponse

UPLOAD_TIMEOUT_S: Final = 300.0  # per project; other uploads wait meanwhile
_SERVICES_PER_YIELD: Final = 50  # services encoded between yields to the event loop


class LargeProjectHandlers(Handlers):
    """One scheduler's handlers of the RPCs that return a project."""

    @Rpc("GetProject", Right.READ, Routing.PREFER_LEADER)
    async def get_project(self, request: cluster_pb2.GetProjectRequest) -> HandlerResult:
        """Return one project, unless a size estimate shows that it exceeds one message."""
        state = self._states.current()
        records = services_of(state.snapshot, request.project).values()
        size_bytes = 0
        if not request.without_environment:
            size_bytes = sum(environment_bytes(environment_of(record)) for record in records)
        if len(records) > PAGE_ITEMS_MAX or size_bytes > MESSAGE_BYTES_MAX - PROJECT_CHUNK_BYTES:
            raise ResourceExhausted(
                f"project {request.project} is larger than one message",
                hint="GetLargeProject returns it in parts",
            )
        record = find_project(state.snapshot, request.project)
        spec = project_spec(state.snapshot, request.project)
        if request.without_environment:
            services = tuple(map(_without_environment, spec.services))
            spec = dataclasses.replace(spec, services=services)
        reply = GetProjectResponse(project=state.project_view(request.project), spec=spec)
        if request.with_secret_times:
            times = await ProjectContentStore(self._environment).read_secret_times(record)
            reply = dataclasses.replace(reply, secret_times=times)
        return HandlerResult(reply, state)

    @Rpc("GetLargeProject", Right.READ, Routing.PREFER_LEADER)
    async def get_large_project(self, request: Any) -> AsyncIterator[Any]:
        """Yield the parts of a project, letting other tasks run in between."""
        await self._states.update_index()
        state = self._states.current()
        find_project(state.snapshot, request.project)
        spec = project_spec(state.snapshot, request.project)
        reply = GetProjectResponse(
            project=state.project_view(request.project), spec=dataclasses.replace(spec, services=())
        )
        response = HandlerResult(reply, state).build_response(self._environment)
        part = to_proto(response, cluster_pb2.GetProjectResponse)
        remaining_bytes = PROJECT_CHUNK_BYTES
        for number, service in enumerate(spec.services, 1):
            bare = _without_environment(service) if request.without_environment else service
            message = to_proto(bare, spec_pb2.ServiceSpec)
            remaining_bytes -= message.ByteSize()
            if remaining_bytes < 0:
                yield cluster_pb2.GetLargeProjectResponse(part=part)
                part, remaining_bytes = cluster_pb2.GetProjectResponse(), PROJECT_CHUNK_BYTES
                part.spec.name = spec.name  # each part is filtered by its project
            part.spec.services.append(message)
            if number % _SERVICES_PER_YIELD == 0:
                await asyncio.sleep(0)
        yield cluster_pb2.GetLargeProjectResponse(part=part)


async def receive_project(first: Any, requests: AsyncIterator[Any]) -> tuple[ProjectSpec, bytes]:
    """Assemble a project from its parts; return it with the digest of the request."""
    try:
        async with asyncio.timeout(UPLOAD_TIMEOUT_S):
            return await _assemble_project(first, requests)
    except TimeoutError:
        raise DeadlineExceeded(
            f"the project did not arrive within {UPLOAD_TIMEOUT_S:g} s; nothing was changed"
        ) from None


async def _assemble_project(first: Any, requests: AsyncIterator[Any]) -> tuple[ProjectSpec, bytes]:
    header = first.header.SerializeToString()
    first.ClearField("header")
    digest = hashlib.sha256(first.SerializeToString(deterministic=True))
    first.header.ParseFromString(header)
    parts = [await asyncio.to_thread(_parse_part, first.project)]
    size_bytes, more_count = first.ByteSize(), getattr(first, "more_count", None)
    async for request in requests:
        if request.WhichOneof("message") != "more":
            raise InvalidRequest("messages after the first must be `more`")
        if more_count is not None and len(parts) > more_count:
            raise InvalidRequest("the project has too many parts", context={"field": "more_count"})
        size_bytes += request.ByteSize()
        if size_bytes > PROJECT_BYTES_MAX:
            raise ResourceExhausted(
                f"project {parts[0].name} has more than {PROJECT_BYTES_MAX} bytes",
                hint="split it into several projects",
            )
        digest.update(request.SerializeToString(deterministic=True))
        parts.append(await asyncio.to_thread(_parse_part, request.more))
    if more_count not in (None, len(parts) - 1):
        raise InvalidRequest("the project is incomplete", context={"field": "more_count"})
    lists: dict[str, Any] = {
        field.name: tuple(item for part in parts for item in getattr(part, field.name))
        for field in dataclasses.fields(ProjectSpec)
        if isinstance(getattr(parts[0], field.name), tuple)
    }
    return dataclasses.replace(parts[0], **lists), digest.digest()


def _parse_part(message: Any) -> ProjectSpec:
    refuse_unknown_fields(message, name="project")
    return from_proto(message, ProjectSpec, name="project")


def _without_environment(service: ServiceSpec) -> ServiceSpec:
    container = dataclasses.replace(service.task.container, environment=())
    task = dataclasses.replace(service.task, container=container)
    return dataclasses.replace(service, task=task)


def split_message[M: Message](message: M) -> Iterator[M]:
    """Split a message's lists into parts of about `PROJECT_CHUNK_BYTES`.

    Its other fields are in the first part. Merged, the parts are the message.
    """
    part = type(message)()
    part.CopyFrom(message)
    lists = [field.name for field, _ in message.ListFields() if field.is_repeated]
    for name in lists:
        part.ClearField(name)
    remaining_bytes = PROJECT_CHUNK_BYTES
    for name in lists:
        for item in getattr(message, name):
            remaining_bytes -= item.ByteSize()
            if remaining_bytes < 0:
                yield part
                part, remaining_bytes = type(message)(), PROJECT_CHUNK_BYTES
            getattr(part, name).append(item)
    yield part
