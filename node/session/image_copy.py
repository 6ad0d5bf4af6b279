"""Downloads a task's image from another node, relayed through the leader."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import Any, Final

import grpc

from dray.api.v1 import node_pb2, node_pb2_grpc
from dray.errors import NotFound, Unavailable
from dray.names import TaskId, id_bytes
from dray.node.certificate.files import CertificateStore
from dray.node.session.stream import Session
from dray.tls import client_channel

__all__ = ["stream_peer_image"]

COPY_TIMEOUT_S: Final = 3_600.0
_NO_SOURCE_STATUS_CODES: Final = (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.UNIMPLEMENTED)


async def stream_peer_image(
    session: Session,
    certificate: CertificateStore | None,
    task_id: TaskId,
    held_chains: Sequence[str],
    *,
    insecure: bool,
) -> AsyncGenerator[bytes, None]:
    """Yield the archive of a task's image, on a connection that delays no assignment.

    Raises:
        NotFound: No node has it, or the leader is of a release that copies none.
        Unavailable: There is no leader, or the copy was interrupted.
    """
    connection, identity = session.connection, session.identity
    if connection is None:
        raise Unavailable("the node is not connected to a leader")
    request = node_pb2.CopyImageRequest(
        node_id=id_bytes(identity.node_id),
        life=identity.life,
        task_id=id_bytes(task_id),
        held_chains=held_chains,
    )
    tls = None if certificate is None else await certificate.read_async()
    channel = client_channel(connection.address, tls, insecure=insecure, has_own_connection=True)
    try:
        call: Any = node_pb2_grpc.NodeServiceStub(channel).CopyImage(
            request, timeout=COPY_TIMEOUT_S
        )
        while (response := await call.read()) is not grpc.aio.EOF:
            yield response.archive
    except grpc.aio.AioRpcError as error:
        kind = NotFound if error.code() in _NO_SOURCE_STATUS_CODES else Unavailable
        raise kind(str(error.details())) from error
    finally:
        await channel.close(0.0)
