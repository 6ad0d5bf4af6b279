"""Calls the schedulers outside the stream: for metrics, overdue leases and webhooks."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final

import grpc

from dray.api.v1 import node_pb2
from dray.clock import Clock
from dray.cluster.metrics import MetricsDocument
from dray.cluster.node_messages import GrantClaim
from dray.cluster.webhooks import REQUEST_TIMEOUT_S
from dray.convert import CHUNK_BYTES_MAX, to_proto
from dray.errors import DrayError, NotFound, PermissionDenied, Unavailable
from dray.names import TaskId, id_bytes, id_text
from dray.node.agent.singletons import OVERDUE_REMAINING_S, SingletonLeaseManager
from dray.node.session.channels import ask_schedulers
from dray.node.session.stream import Session
from dray.utils.grpc_text import describe_grpc_failure
from dray.utils.timeouts import cancel_and_wait

FETCH_TIMEOUT_S: Final = 25.0
_ERROR_BY_STATUS: Final[dict[grpc.StatusCode, type[DrayError]]] = {
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDenied,
}

RETRY_INTERVAL_S: Final = 1.0  # earlier requests go on: a slow etcd may still complete one
_ACCEPT_TIMEOUT_S: Final = 1.5  # per scheduler; Gitea gives up on a webhook after 5 s
_CALL_ERRORS: Final = (grpc.aio.AioRpcError, asyncio.InvalidStateError, OSError, DrayError)


async def fetch_metrics(session: Session, task_id: TaskId, path: str) -> MetricsDocument:
    """Return the document at a path, on a connection that delays no assignment.

    Raises:
        NotFound: There is no such path or node.
        PermissionDenied: The task may not read metrics.
        Unavailable: There is no leader, or the node in the path does not respond.
    """
    address, identity = session.get_connection().address, session.identity
    request = node_pb2.ReadMetricsRequest(
        node_id=id_bytes(identity.node_id), life=identity.life, task_id=id_bytes(task_id), path=path
    )
    content_type, pieces = "", []
    try:
        async with session.settings.open_stub(address) as stub:
            call: Any = stub.ReadMetrics(request, timeout=FETCH_TIMEOUT_S)
            while (response := await call.read()) is not grpc.aio.EOF:
                content_type = response.content_type
                pieces.append(response.compressed)
    except grpc.aio.AioRpcError as error:
        raise _ERROR_BY_STATUS.get(error.code(), Unavailable)(
            describe_grpc_failure(error.details())
        ) from error
    return MetricsDocument(content_type, b"".join(pieces))


async def renew_overdue_leases(
    session: Session, singletons: SingletonLeaseManager, clock: Clock
) -> None:
    """Ask all managers for the leases that the stream has not renewed in time, until cancelled.

    See `scheduler/nodes/lease_granter.py`.
    """

    async def renew(claims: list[GrantClaim]) -> None:
        identity, settings, sent_at_s = session.identity, session.settings, clock.boottime_s()
        request = node_pb2.RenewGrantsRequest(
            cluster_id=id_bytes(identity.cluster_id) if identity.cluster_id else b"",
            node_id=id_bytes(identity.node_id),
            claims=[to_proto(claim, node_pb2.GrantClaim) for claim in claims],
            accepts_deputy=True,
        )
        addresses = session.list_scheduler_addresses()
        # The leases then expire, unless the leader renews them.
        with contextlib.suppress(DrayError):
            tls = await settings.certificate.read_async() if settings.certificate else None
            response = await ask_schedulers(
                addresses, request, tls, insecure=settings.insecure, timeout_s=OVERDUE_REMAINING_S
            )
            task_ids = [TaskId(id_text(task_id)) for task_id in response.task_ids]
            singletons.extend_leases(task_ids, sent_at_s + response.duration_s)

    async with asyncio.TaskGroup() as group:
        while True:
            group.create_task(renew(await singletons.wait_for_overdue_claims()))
            await clock.sleep(RETRY_INTERVAL_S)


async def forward_webhook(
    session: Session, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Pass a connection to the first scheduler that accepts it: the leader may just have failed."""
    is_accepted = False
    leader = (session.connection.address,) if session.connection else ()
    opening = node_pb2.ForwardWebhookRequest(node_id=id_bytes(session.identity.node_id))
    for address in dict.fromkeys((*leader, *session.list_scheduler_addresses())):
        with contextlib.suppress(*_CALL_ERRORS):  # the sender gets the proxy's 502
            async with session.settings.open_stub(address) as stub:
                call: Any = stub.ForwardWebhook(timeout=_ACCEPT_TIMEOUT_S + REQUEST_TIMEOUT_S)
                async with asyncio.timeout(_ACCEPT_TIMEOUT_S):
                    await call.write(opening)
                    is_accepted = await call.read() is not grpc.aio.EOF
                await _exchange(call, reader, writer)
        if is_accepted:
            return


async def _exchange(call: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    async def send() -> None:
        with contextlib.suppress(*_CALL_ERRORS):  # a refusal may come before the body's end
            while data := await reader.read(CHUNK_BYTES_MAX):
                await call.write(node_pb2.ForwardWebhookRequest(data=data))
            await call.done_writing()

    sending = asyncio.create_task(send(), name="webhook request")
    try:
        while (response := await call.read()) is not grpc.aio.EOF:
            writer.write(response.data)
    finally:
        await cancel_and_wait(sending)
