"""Asks all managers to renew singleton leases that the leader's stream has not renewed in time."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from dray.api.v1 import node_pb2
from dray.clock import Clock
from dray.cluster.node_messages import GrantClaim
from dray.convert import to_proto
from dray.errors import DrayError
from dray.names import TaskId, id_bytes, id_text
from dray.node.agent.singletons import OVERDUE_REMAINING_S, SingletonLeaseManager
from dray.node.session.early_renewal import ask_schedulers
from dray.node.session.stream import Session

__all__ = ["renew_overdue_leases"]

RETRY_INTERVAL_S: Final = 1.0  # earlier requests go on: a slow etcd may still complete one


async def renew_overdue_leases(
    session: Session, singletons: SingletonLeaseManager, clock: Clock
) -> None:
    """Run until cancelled; see `scheduler/nodes/deputy_leases.py`."""

    async def renew(claims: list[GrantClaim]) -> None:
        identity, settings, sent_at_s = session.identity, session.settings, clock.boottime_s()
        request = node_pb2.RenewGrantsRequest(
            cluster_id=id_bytes(identity.cluster_id) if identity.cluster_id else b"",
            node_id=id_bytes(identity.node_id),
            claims=[to_proto(claim, node_pb2.GrantClaim) for claim in claims],
            accepts_deputy=True,
        )
        addresses = session.list_scheduler_addresses()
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
