"""Registers the RPCs that the features declare on the gRPC server."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import grpc
from google.protobuf.message_factory import GetMessageClass

from dray.api.v1 import cluster_pb2
from dray.scheduler.api.calls import UnaryEndpoint
from dray.scheduler.api.streams import StreamEndpoint
from dray.scheduler.application.feature import Application
from dray.scheduler.application.rpc import list_rpcs

SERVICE_NAME: Final = "dray.api.v1.ClusterService"
# By whether the requests, and the responses, are a stream.
_HANDLER_FACTORIES: Final[Mapping[tuple[bool, bool], Callable[..., Any]]] = {
    (False, False): grpc.unary_unary_rpc_method_handler,
    (False, True): grpc.unary_stream_rpc_method_handler,
    (True, False): grpc.stream_unary_rpc_method_handler,
    (True, True): grpc.stream_stream_rpc_method_handler,
}


def add_cluster_service(server: grpc.aio.Server, app: Application) -> None:
    """Register `ClusterService` with a server that is not started yet."""
    descriptors = cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].methods_by_name
    methods: dict[str, Any] = {}
    for handlers in (handlers for feature in app.features for handlers in feature.handlers):
        for rpc, name in list_rpcs(handlers):
            assert rpc.method not in methods, f"{rpc.method} is declared twice"
            descriptor = descriptors[rpc.method]
            streams = descriptor.client_streaming, descriptor.server_streaming
            endpoint = StreamEndpoint if any(streams) else UnaryEndpoint
            methods[rpc.method] = _HANDLER_FACTORIES[streams](
                endpoint(app, rpc, getattr(app.get(handlers), name), descriptor).serve,
                request_deserializer=GetMessageClass(descriptor.input_type).FromString,
                response_serializer=lambda response: response.SerializeToString(),
            )
    undeclared = sorted(set(descriptors) - set(methods))
    assert not undeclared, f"no feature declares a right for {', '.join(undeclared)}"
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE_NAME, methods),))
