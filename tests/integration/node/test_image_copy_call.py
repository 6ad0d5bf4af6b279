"""The leader responds to a task's request for an image with a status alone."""

from __future__ import annotations

import contextlib
from functools import partial
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from dray.addresses import HostPort
from dray.api.v1 import node_pb2
from dray.errors import NotFound, Unavailable
from dray.node.session.channels import open_stub
from dray.node.session.peer_images import PeerImages
from tests.support.builders import node_id, task_id


@pytest.mark.parametrize(
    ("code", "error"),
    [(None, None), (grpc.StatusCode.NOT_FOUND, NotFound), (grpc.StatusCode.ABORTED, Unavailable)],
)
async def test_a_fetch_ends_as_the_leaders_call_does(code, error):
    """It must not return before the leader has finished the copy."""
    requests = []

    async def copy_image(request, context):
        requests.append(node_pb2.CopyImageRequest.FromString(request))
        if code is not None:
            await context.abort(code, "no copy")

    (service,) = (
        service
        for service in node_pb2.DESCRIPTOR.services_by_name.values()
        if "CopyImage" in service.methods_by_name
    )
    methods = {"CopyImage": grpc.unary_stream_rpc_method_handler(copy_image)}
    handler = grpc.method_handlers_generic_handler(service.full_name, methods)
    server = grpc.aio.server(handlers=[handler])
    session = Mock(identity=Mock(node_id=node_id(1), life=1))
    session.get_connection().address = HostPort(
        "127.0.0.1", server.add_insecure_port("127.0.0.1:0")
    )
    session.settings.open_stub = partial(open_stub, tls=None, insecure=True)
    await server.start()
    try:
        with pytest.raises(error, match="no copy") if error else contextlib.nullcontext():
            await PeerImages(lambda: session).fetch(task_id(1), (), AsyncMock())
    finally:
        await server.stop(None)
    assert [request.accepts_relay for request in requests] == [True]
