"""Tells a node which services' connections wait when it stops their last task."""

from __future__ import annotations

from dataclasses import replace

from dray.cluster.node_messages import AssignmentPush
from dray.model import JOB_KINDS, ProjectParts, ServiceKey
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.store.core.snapshot import Snapshot


def add_held_services(snapshot: Snapshot, push: AssignmentPush) -> AssignmentPush:
    """Return an assignment that names the services which go on running behind a VIP."""
    projects = (
        replace(parts, held_services=_list_held(snapshot, parts)) for parts in push.projects
    )
    return replace(push, projects=tuple(projects))


def _list_held(snapshot: Snapshot, parts: ProjectParts) -> tuple[str, ...]:
    keys = (ServiceKey(parts.project, address.service) for address in parts.service_addresses)
    return tuple(
        key.service
        for key in keys
        if (record := snapshot.services.get(key)) and record.spec.mode.kind not in JOB_KINDS
        if not (record.spec.is_stopped or record.spec.dray.skips_port_check)
        if find_set(snapshot, key) is None  # a refusal makes clients and peers try another member
    )
