"""Sends and fetches projects that exceed the gRPC message size limit, in chunks."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from dray import views
from dray.api.v1 import cluster_pb2, spec_pb2
from dray.client.unary import UnaryCalls, Write
from dray.convert import MESSAGE_BYTES_MAX, SERVICE_SPEC_BYTES_MAX, from_proto, to_proto
from dray.convert.wire import (
    PROJECT_BYTES_MAX,
    PROJECT_CHUNK_BYTES,
    service_too_large_error,
)
from dray.errors import ResourceExhausted

if TYPE_CHECKING:
    from dray.model import ProjectSpec, ServiceSpec


_REQUEST_OVERHEAD_BYTES: Final = 65_536  # reserved for the request's other fields
_PROJECT_LIST_FIELDS: Final = ("services", "networks", "volumes", "configs", "secrets")


def split_into_apply_requests(
    project: ProjectSpec, registry_credentials: Mapping[str, bytes], first: Any = None
) -> list[Any]:
    """Split a project into an `ApplyProjectRequest` and the chunks that do not fit in it.

    Args:
        project: The project.
        registry_credentials: Entries of Docker's `auths` as JSON, by registry.
        first: Another message to put the first part into.

    Raises:
        InvalidRequest: A service is too large; the message names it.
        ResourceExhausted: The project is too large.
    """
    first = cluster_pb2.ApplyProjectRequest() if first is None else first
    for registry, auth in sorted(registry_credentials.items()):
        first.registry_credentials.add(registry=registry, auth=auth)
    bare = dataclasses.replace(
        project, services=(), networks=(), volumes=(), configs=(), secrets=()
    )
    first.project.CopyFrom(to_proto(bare, spec_pb2.ProjectSpec))
    parts: list[Any] = [first.project]
    left_bytes = MESSAGE_BYTES_MAX - _REQUEST_OVERHEAD_BYTES - first.ByteSize()
    total_bytes = 0
    for name, item in _encode_project_items(project):
        size_bytes = item.ByteSize() + 8
        total_bytes += size_bytes
        left_bytes -= size_bytes
        if left_bytes < 0:
            parts.append(spec_pb2.ProjectSpec())
            left_bytes = PROJECT_CHUNK_BYTES
        getattr(parts[-1], name).append(item)
    if total_bytes > PROJECT_BYTES_MAX:
        raise ResourceExhausted(
            f"project {project.name} has {total_bytes} bytes; the limit is {PROJECT_BYTES_MAX}",
            hint="split it into several projects",
        )
    return [first, *parts[1:]]


def _encode_project_items(project: ProjectSpec) -> Iterator[tuple[str, Any]]:
    """Yield everything that a project lists, as messages, with the name of its list."""
    for name in reversed(_PROJECT_LIST_FIELDS):  # services last: there may be many
        for entry in getattr(project, name):
            message_type = getattr(spec_pb2, type(entry).__name__)
            message = to_proto(entry, message_type)
            if name == "services" and message.ByteSize() > SERVICE_SPEC_BYTES_MAX:
                raise service_too_large_error(
                    entry.name, message.ByteSize(), _environment_bytes(entry)
                )
            yield name, message


def _environment_bytes(service: ServiceSpec) -> int:
    variables = service.task.container.environment
    return sum(len(variable.name) + len(variable.value or "") for variable in variables)


class ChunkedProjectCalls(UnaryCalls):
    """The client calls that transfer a project in chunks."""

    async def _apply_project(self, requests: list[Any], write: Write) -> views.ApplyProjectResponse:
        if len(requests) == 1:
            return await self._call_write(requests[0], write, views.ApplyProjectResponse)
        requests[0].write.CopyFrom(self._encode_write_options(write))
        return await self._apply_project_in_chunks(requests)

    async def _apply_project_in_chunks(self, requests: list[Any]) -> views.ApplyProjectResponse:
        """Apply a project in chunks; `requests` come from `split_into_apply_requests`."""
        first, *more = requests
        first.header.CopyFrom(self.header())
        request_type = cluster_pb2.ApplyLargeProjectRequest
        messages = [request_type(open=first), *(request_type(more=part) for part in more)]
        reply_type = cluster_pb2.ApplyLargeProjectResponse
        replies = await self.channels.exchange("ApplyLargeProject", messages, reply_type)
        merged = cluster_pb2.ApplyProjectResponse()
        for reply in replies:
            merged.MergeFrom(reply.part)
        response = from_proto(merged, views.ApplyProjectResponse)
        self.note(response.header)
        return response

    async def _get_project_in_chunks(
        self, project: str, *, with_environment: bool
    ) -> views.GetProjectResponse:
        """Fetch a project in chunks."""
        request = cluster_pb2.GetLargeProjectRequest(
            header=self.header(), project=project, without_environment=not with_environment
        )
        merged = cluster_pb2.GetProjectResponse()
        replies = self.channels.stream(
            "GetLargeProject", request, cluster_pb2.GetLargeProjectResponse
        )
        async for reply in replies:
            merged.MergeFrom(reply.part)
        response = from_proto(merged, views.GetProjectResponse)
        self.note(response.header)
        return response
