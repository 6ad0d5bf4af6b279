"""Handles the streaming RPCs that apply and return projects too large for one gRPC message.

They are applied by `WriteHandlers.apply_spec`, like all others. Only one is received at a
time, so that they cannot exhaust the scheduler's memory.
"""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from dray.api.v1 import cluster_pb2, spec_pb2
from dray.convert import from_proto, refuse_unknown_fields, to_proto
from dray.convert.wire import (
    MESSAGE_BYTES_MAX,
    PAGE_ITEMS_MAX,
    PROJECT_BYTES_MAX,
    PROJECT_CHUNK_BYTES,
)
from dray.errors import DeadlineExceeded, DrayError, InvalidRequest, ResourceExhausted
from dray.model import ProjectSpec, ServiceSpec
from dray.scheduler.api.calls import RpcMiddleware, abort_call
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.writer import WriteHandlers, request_id_of
from dray.scheduler.features.containers.relayed import drain_requests, read_opening_message
from dray.scheduler.features.projects.reads import ReadHandlers
from dray.scheduler.state.core.lookup import find_project, project_spec, services_of
from dray.scheduler.state.environment import ApiEnvironment, HandlerResult, StateProvider
from dray.scheduler.store.core.shared_environments import environment_bytes, environment_of
from dray.views import GetProjectResponse

__all__ = ["LargeProjectHandlers", "split_message"]

UPLOAD_TIMEOUT_S: Final = 300.0  # per project; other uploads wait meanwhile
_SERVICES_PER_YIELD: Final = 50  # services encoded between yields to the event loop
M = TypeVar("M", bound=Message)


class LargeProjectHandlers:
    """One scheduler's handlers of the RPCs that stream a project in parts."""

    def __init__(
        self,
        environment: ApiEnvironment,
        states: StateProvider,
        calls: RpcMiddleware,
        reads: ReadHandlers,
        writes: WriteHandlers,
    ) -> None:
        """Store the dependencies; `reads` serves projects that fit in one message."""
        self._environment = environment
        self._states = states
        self._middleware = calls
        self._reads = reads
        self._writes = writes
        self._upload_lock = asyncio.Lock()

    async def apply_large_project(
        self, requests: AsyncIterator[Any], context: Any
    ) -> AsyncIterator[Any]:
        """Apply a project that arrives in parts, or preview the result."""
        try:
            first = (await read_opening_message(requests, "open")).open
            with self._middleware.authorize_and_log("ApplyLargeProject", first, context):
                header = first.header
                leader = self._environment.remote_leader()
                if first.write.dry_run and leader is not None and not header.forwarded_by:
                    opened = cluster_pb2.ApplyLargeProjectRequest(
                        open=self._middleware.mark_forwarded(first)
                    )
                    method = "ApplyLargeProject"
                    async for reply in self._middleware.forward_bidirectional(
                        method, opened, requests, leader
                    ):
                        yield reply
                    return
                async with self._upload_lock:
                    async with asyncio.timeout(UPLOAD_TIMEOUT_S):
                        spec, digest = await _receive_project(first, requests)
                    await self._states.update_index()
                    intent = WriteIntent(request_id_of(first.write), "ApplyProject", digest)
                    result = await self._writes.apply_spec(first, spec, intent)
                response: Any = self._middleware.build_response("ApplyProject", result)
            for part in split_message(response):
                yield cluster_pb2.ApplyLargeProjectResponse(part=part)
        except TimeoutError:
            message = (
                f"the project did not arrive within {UPLOAD_TIMEOUT_S:g} s; nothing was changed"
            )
            await abort_call(context, DeadlineExceeded(message))
        except DrayError as error:
            await drain_requests(requests, context)
            await abort_call(context, error)

    async def get_large_project(self, request: Any, context: Any) -> AsyncIterator[Any]:
        """Stream one project, a batch of services at a time."""
        try:
            with self._middleware.authorize_and_log("GetLargeProject", request, context):
                leader = self._environment.remote_leader()
                if leader is not None and not request.header.forwarded_by:
                    has_started, method = False, "GetLargeProject"
                    try:
                        async for reply in self._middleware.stream_from_leader(
                            method, request, leader
                        ):
                            has_started = True
                            yield reply
                        return
                    except DrayError as error:
                        if has_started or not error.retryable:
                            raise  # otherwise it is served from the store
                async for part in self._project_parts(request):
                    yield cluster_pb2.GetLargeProjectResponse(part=part)
        except DrayError as error:
            await abort_call(context, error)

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
                hint="GetLargeProject returns it in parts; upgrade the client",
            )
        result = await self._reads.get_project(request)
        if request.without_environment:
            spec = result.reply.spec
            services = tuple(map(_without_environment, spec.services))
            spec = dataclasses.replace(spec, services=services)
            reply = dataclasses.replace(result.reply, spec=spec)
            return dataclasses.replace(result, reply=reply)
        return result

    async def _project_parts(self, request: Any) -> AsyncIterator[cluster_pb2.GetProjectResponse]:
        """Yield the parts of a project, letting other tasks run in between."""
        await self._states.update_index()
        state = self._states.current()
        find_project(state.snapshot, request.project)
        spec = project_spec(state.snapshot, request.project)
        reply = GetProjectResponse(
            project=state.project_view(request.project), spec=dataclasses.replace(spec, services=())
        )
        part: Any = self._middleware.build_response("GetProject", HandlerResult(reply, state))
        remaining_bytes = PROJECT_CHUNK_BYTES
        for number, service in enumerate(spec.services, 1):
            bare = _without_environment(service) if request.without_environment else service
            message = to_proto(bare, spec_pb2.ServiceSpec)
            remaining_bytes -= message.ByteSize()
            if remaining_bytes < 0:
                yield part
                part, remaining_bytes = cluster_pb2.GetProjectResponse(), PROJECT_CHUNK_BYTES
                part.spec.name = spec.name  # each part is filtered by its project
            part.spec.services.append(message)
            if number % _SERVICES_PER_YIELD == 0:
                await asyncio.sleep(0)
        yield part


async def _receive_project(first: Any, requests: AsyncIterator[Any]) -> tuple[ProjectSpec, bytes]:
    """Assemble a project from its parts; return it with the digest of the request."""
    header = first.header.SerializeToString()
    first.ClearField("header")
    digest = hashlib.sha256(first.SerializeToString(deterministic=True))
    first.header.ParseFromString(header)
    parts = [await asyncio.to_thread(_parse_part, first.project)]
    size_bytes = first.ByteSize()
    async for request in requests:
        if request.WhichOneof("message") != "more":
            raise InvalidRequest("messages after the first must be `more`")
        size_bytes += request.ByteSize()
        if size_bytes > PROJECT_BYTES_MAX:
            raise ResourceExhausted(
                f"project {parts[0].name} has more than {PROJECT_BYTES_MAX} bytes",
                hint="split it into several projects",
            )
        digest.update(request.SerializeToString(deterministic=True))
        parts.append(await asyncio.to_thread(_parse_part, request.more))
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


def split_message(message: M) -> Iterator[M]:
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
