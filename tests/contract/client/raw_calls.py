"""Builds and sends a request for any RPC from its descriptor, so that a test can cover them all."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field

import grpc
from google.protobuf.message_factory import GetMessageClass

from dray.api.v1 import cluster_pb2
from dray.views import WatchKind
from tests.support.deadlines import HANG_TIMEOUT_S

RPCS = dict(cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].methods_by_name)
_NESTED_FIELDS = ("open", "query", "start", "target", "options")


@dataclass
class CallResult:
    """The status of a call, its responses, and the text of its error."""

    code: grpc.StatusCode = grpc.StatusCode.OK
    responses: list = field(default_factory=list)
    error: str = ""

    @property
    def is_refused(self):
        """Whether the caller lacks the right; other errors come after that check."""
        return self.code is grpc.StatusCode.PERMISSION_DENIED

    @property
    def text(self):
        """Everything that the caller received."""
        return "\n".join([*map(str, self.responses), self.error])


def build_request(method, *, dry_run=False, **values):
    """Return an RPC's first message, with `values` wherever it has a field of that name."""
    request = GetMessageClass(RPCS[method].input_type)()
    _fill_message(request, values, dry_run)
    if method == "Watch":
        request.kinds.extend(kind.value for kind in WatchKind)
    return request


def _fill_message(message, values, dry_run):
    for name, described in message.DESCRIPTOR.fields_by_name.items():
        if name == "write":
            message.write.request_id = secrets.token_bytes(16)
            message.write.dry_run = dry_run
        elif name == "header":
            message.header.for_task = values.get("for_task", b"")
            message.header.web_session = values.get("web_session", "")
            message.header.with_values = values.get("with_values", False)
        elif described.message_type is None:
            if name in values and described.is_repeated:
                getattr(message, name).append(values[name])
            elif name in values:
                setattr(message, name, values[name])
        elif name == "project":
            message.project.name = values.get("project", "")
        elif name in _NESTED_FIELDS:
            getattr(message, name).SetInParent()
            _fill_message(getattr(message, name), values, dry_run)


async def send_request(channel, rpc, request):
    """Make a call and read it to its end, or to the end of a watch's initial state."""
    kinds = ("stream" if flag else "unary" for flag in (rpc.client_streaming, rpc.server_streaming))
    call = getattr(channel, "_".join(kinds))(
        f"/{rpc.containing_service.full_name}/{rpc.name}",
        request_serializer=lambda message: message.SerializeToString(),
        response_deserializer=GetMessageClass(rpc.output_type).FromString,
    )([request] if rpc.client_streaming else request, timeout=HANG_TIMEOUT_S)
    result = CallResult()
    try:
        if not rpc.server_streaming:
            result.responses.append(await call)
            return result
        async for response in call:
            result.responses.append(response)
            if getattr(response, "is_complete", False):
                break
    except grpc.aio.AioRpcError as error:
        result.code, result.error = error.code(), f"{error.details()} {error.trailing_metadata()}"
    finally:
        call.cancel()
    return result
