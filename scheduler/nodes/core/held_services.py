"""Tells a node which services' connections wait when it stops their last task."""

from __future__ import annotations

from collections.abc import Iterable

from dray.model import JOB_KINDS, ServiceKey
from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.store.core.snapshot import Snapshot


def list_held_services(snapshot: Snapshot, project: str, names: Iterable[str]) -> tuple[str, ...]:
    """Return those of a project's services that go on running behind a VIP."""
    return tuple(
        key.service
        for key in (ServiceKey(project, name) for name in names)
        if (record := snapshot.services.get(key)) and record.spec.mode.kind not in JOB_KINDS
        if record.vip and not (record.spec.is_stopped or record.spec.dray.skips_port_check)
        if find_set(snapshot, key) is None  # a refusal makes clients and peers try another member
    )


def index_paused_projects(snapshot: Snapshot) -> dict[NodeId, set[str]]:
    """Return the projects whose tasks a volume operation has stopped, by node with a copy.

    No node has those tasks during the operation, so the node that had them must be told that they
    will return. An ended operation counts too: the successors may wait for their dependencies.
    """
    projects: dict[NodeId, set[str]] = {}
    for pin in snapshot.volume_pins.values():
        if pin.operation is not None and pin.operation.has_held:
            holders = pin.replication.holders if pin.replication else ()
            for node_id in (pin.node_id, *holders, *(copy.node_id for copy in pin.stale_copies)):
                projects.setdefault(node_id, set()).add(pin.project)
    return projects
