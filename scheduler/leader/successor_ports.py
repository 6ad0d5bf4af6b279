"""Asks nodes whether the ports that an update adds are free, before the old task stops."""

from __future__ import annotations

import asyncio
from typing import Final

from dray.cluster.node_messages import OpenRelay
from dray.cluster.port_reports import PortQuery
from dray.errors import DrayError, ErrorCode
from dray.model import NetworkMode, PublishedPort, PublishMode, ServiceRecord
from dray.names import NodeId
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["find_port_conflict"]

QUERY_TIMEOUT_S: Final = 10.0


async def find_port_conflict(
    relays: RelayBroker, snapshot: Snapshot, record: ServiceRecord, node_id: NodeId
) -> str:
    """Return why a task of a revision could not publish its ports on a node; empty: it could.

    A port in ingress mode counts only if it is busy on every node. A node that cannot be asked
    shows no conflict: `dray up` still fails if the nodes do not confirm the port later.
    """
    ports = _list_new_ports(snapshot, record)
    on_host = tuple(port for port in ports if port.mode is PublishMode.HOST)
    if on_host and (conflict := await _ask(relays, node_id, on_host)):
        return conflict
    ingress = tuple(port for port in ports if port.mode is PublishMode.INGRESS)
    conflict = await _ask(relays, node_id, ingress) if ingress else ""
    if not conflict:
        return ""
    others = (_ask(relays, other, ingress) for other in snapshot.nodes if other != node_id)
    return f"{conflict} on every node" if all(await asyncio.gather(*others)) else ""


def _list_new_ports(snapshot: Snapshot, record: ServiceRecord) -> list[PublishedPort]:
    """Return the fixed IPv4 ports that the project's present tasks certainly do not hold."""
    ports = [
        port
        for port in record.spec.ports
        if port.published and not (port.published_end or port.takes_over or ":" in port.listens_on)
    ]
    revisions = {
        (task.slot.service_key, task.service_revision)
        for assignment in (snapshot.assignments.values() if ports else ())
        for task in assignment.tasks
        if task.slot.project == record.project
    }
    present = [other.spec for key in revisions if (other := snapshot.service_revision(*key))]
    if any(spec.task.network_mode is NetworkMode.HOST for spec in present):
        return []  # such a container looks like another program
    held = {port for spec in present for port in spec.ports if port.mode is PublishMode.INGRESS}
    return [port for port in ports if port not in held]


async def _ask(relays: RelayBroker, node_id: NodeId, ports: tuple[PublishedPort, ...]) -> str:
    try:
        async with (
            asyncio.timeout(QUERY_TIMEOUT_S),
            relays.open(node_id, OpenRelay(check_ports=PortQuery(ports))) as relay,
        ):
            async for _ in relay.output():
                pass
    except DrayError as error:
        return error.message if error.code is ErrorCode.ALREADY_EXISTS else ""
    except TimeoutError:
        pass
    return ""
