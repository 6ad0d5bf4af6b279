"""Tells a node which services' connections wait when it stops their last task."""

from __future__ import annotations

from dray.model import JOB_KINDS, ProjectParts, ServiceKey
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.store.core.snapshot import Snapshot


def list_held_services(snapshot: Snapshot, parts: ProjectParts) -> tuple[str, ...]:
    """Return the services of a node's project that go on running behind a VIP."""
    keys = (ServiceKey(parts.project, address.service) for address in parts.service_addresses)
    return tuple(
        key.service
        for key in keys
        if (record := snapshot.services.get(key)) and record.spec.mode.kind not in JOB_KINDS
        if not (record.spec.is_stopped or record.spec.dray.skips_port_check)
        if find_set(snapshot, key) is None  # a refusal makes clients and peers try another member
    )
