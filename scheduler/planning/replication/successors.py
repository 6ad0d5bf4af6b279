"""Lists the services that start on another node when a group of volumes goes there."""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from dray.model import ServiceKey, ServiceRecord
from dray.names import NodeId
from dray.scheduler.planning.placement.eligibility import is_eligible
from dray.scheduler.planning.reconcile.data.member_sets import list_member_pins
from dray.scheduler.planning.reconcile.data.users import list_project_tasks
from dray.scheduler.planning.reconcile.node_checks import StartNeeds, list_start_needs
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.replication.trial_placement import list_sidecars, list_slots
from dray.scheduler.planning.rollout.advance import target_revision
from dray.scheduler.store.core.snapshot import Snapshot


class Role(enum.Enum):
    """How a service depends on a group, and what waits for its needs besides `failover ready`."""

    USER = "it mounts the volumes: a move and an automatic failover wait"
    SIDECAR = "it stops with a user: a move waits"
    FOLLOWER = "it has no data, and runs only on their node: it moves when it can"


class Successor(NamedTuple):
    """A service, and what its next task needs."""

    service: ServiceKey
    role: Role
    needs: StartNeeds


def find_target_record(snapshot: Snapshot, key: ServiceKey) -> ServiceRecord:
    """Return the revision that a service's new tasks get, which a rollback makes an earlier one."""
    newest = snapshot.services[key]
    revision = target_revision(newest, snapshot.rollouts.get(key))
    return snapshot.service_revision(key, revision) or newest


def list_successors(view: ReplicationView, group: VolumeGroup, node_id: NodeId) -> list[Successor]:
    """Return what would start on a node with a group, users first; a completed service does not."""
    snapshot = view.snapshot
    record, node = snapshot.nodes.get(node_id), view.observed.nodes.get(node_id)
    roles = dict.fromkeys(group.running_services, Role.USER)
    roles |= dict.fromkeys(list_sidecars(snapshot, group.running_services), Role.SIDECAR)
    roles |= {key: Role.FOLLOWER for key in _list_followers(snapshot, group) if key not in roles}
    successors = []
    for key, role in roles.items():
        if not any(list_slots(snapshot, [key])):
            continue
        target = find_target_record(snapshot, key)
        is_excluded = (
            record and node and node.info and not is_eligible(target.spec, record, node.info)
        )
        if role is Role.USER or not is_excluded:
            successors.append(Successor(key, role, list_start_needs(target)))
    return successors


def _list_followers(snapshot: Snapshot, group: VolumeGroup) -> Iterator[ServiceKey]:
    if not group.running_services:
        return
    nodes: defaultdict[ServiceKey, set[NodeId]] = defaultdict(set)
    for node_id, task in list_project_tasks(snapshot, group.key.project):
        if not task.stop:
            nodes[task.slot.service_key].add(node_id)
    for key in sorted(key for key in nodes if nodes[key] == {group.node_id}):
        if not any(list_member_pins(snapshot, slot) for slot in list_slots(snapshot, [key])):
            yield key
