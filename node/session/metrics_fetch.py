"""Asks the leader for metrics or scrape targets, on behalf of a task."""

from __future__ import annotations

from typing import Any, Final

import grpc

from dray.api.v1 import node_pb2, node_pb2_grpc
from dray.cluster.metrics import MetricsDocument
from dray.errors import DrayError, NotFound, PermissionDenied, Unavailable, Unimplemented
from dray.names import TaskId, id_bytes
from dray.node.certificate.files import CertificateStore
from dray.node.session.stream import Session
from dray.tls import client_channel

__all__ = ["fetch_metrics"]

FETCH_TIMEOUT_S: Final = 25.0
_ERROR_BY_STATUS: Final[dict[grpc.StatusCode, type[DrayError]]] = {
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDenied,
    grpc.StatusCode.UNIMPLEMENTED: Unimplemented,
}


async def fetch_metrics(
    session: Session,
    certificate: CertificateStore | None,
    task_id: TaskId,
    path: str,
    *,
    insecure: bool,
) -> MetricsDocument:
    """Return the document at a path, on a connection that delays no assignment.

    Raises:
        NotFound: There is no such path or node.
        PermissionDenied: The task may not read metrics.
        Unimplemented: The leader, or the node in the path, is of an older release.
        Unavailable: There is no leader, or the node in the path does not respond.
    """
    connection, identity = session.connection, session.identity
    if connection is None:
        raise Unavailable("the node is not connected to a leader")
    request = node_pb2.ReadMetricsRequest(
        node_id=id_bytes(identity.node_id), life=identity.life, task_id=id_bytes(task_id), path=path
    )
    tls = None if certificate is None else await certificate.read_async()
    channel = client_channel(connection.address, tls, insecure=insecure, has_own_connection=True)
    content_type, pieces = "", []
    try:
        call: Any = node_pb2_grpc.NodeServiceStub(channel).ReadMetrics(
            request, timeout=FETCH_TIMEOUT_S
        )
        while (response := await call.read()) is not grpc.aio.EOF:
            content_type = response.content_type
            pieces.append(response.compressed)
    except grpc.aio.AioRpcError as error:
        raise _ERROR_BY_STATUS.get(error.code(), Unavailable)(str(error.details())) from error
    finally:
        await channel.close(0.0)
    return MetricsDocument(content_type, b"".join(pieces))
