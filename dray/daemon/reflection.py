"""Serves gRPC server reflection, importing its library on the first request.

The library takes 4 MB, because it loads protobuf's descriptor schema.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import grpc

REFLECTION: Final = "grpc.reflection.v1alpha.ServerReflection"


class LateReflection(grpc.GenericRpcHandler):
    """Handles the reflection RPC; the real handler is created on the first call."""

    def __init__(self, names: Sequence[str]) -> None:
        """Advertise the services with these names."""
        self._service_names = names
        self._cached_handler: Any = None

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        """Return the handler of a call; None: it is for another service."""
        if handler_call_details.method != f"/{REFLECTION}/ServerReflectionInfo":
            return None
        if self._cached_handler is None:
            from grpc_reflection.v1alpha import reflection, reflection_pb2

            self._cached_handler = grpc.stream_stream_rpc_method_handler(
                reflection.aio.ReflectionServicer(self._service_names).ServerReflectionInfo,
                request_deserializer=reflection_pb2.ServerReflectionRequest.FromString,
                response_serializer=reflection_pb2.ServerReflectionResponse.SerializeToString,
            )
        return self._cached_handler
