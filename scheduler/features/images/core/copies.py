"""Chooses the nodes that keep a copy of a service's image, so that a failover needs no registry."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final

from dray.images import is_sent
from dray.model import (
    GLOBAL_KINDS,
    Availability,
    NodeCondition,
    NodeInfo,
    PullPolicy,
    ServiceKey,
    ServiceRecord,
)
from dray.names import NodeId
from dray.scheduler.nodes.core.image_sources import POSSIBLE_SOURCES_MAX, find_effective_record
from dray.scheduler.planning.placement.eligibility import is_eligible
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.replication.groups import list_companions, list_groups
from dray.scheduler.planning.replication.trial_placement import list_sidecars
from dray.scheduler.planning.rollout.advance import target_revision
from dray.scheduler.store.core.snapshot import Snapshot

COPIES_MIN: Final = 2
# A node without it first waits for a registry that may never have had it.
UNPINNED_COPIES_MIN: Final = 3
CANDIDATES_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class WantedCopies:
    """Where the image of one service should be.

    Attributes:
        record: The revision that new tasks get.
        users: The ready nodes whose tasks have the image, each with its id there.
        required: The nodes that each need a copy, because a failover cannot avoid them.
        candidates: The nodes that may get one of the other copies, the preferred ones first.
        zones: Of all ready nodes.
    """

    record: ServiceRecord
    users: Mapping[NodeId, str]
    required: tuple[NodeId, ...]
    candidates: tuple[NodeId, ...]
    zones: Mapping[NodeId, str]

    @property
    def image(self) -> tuple[str, str]:
        """What identifies the image: one of its names on the nodes, and its platform."""
        return self.record.local_image_names[-1], self.record.spec.pinned_image.platform

    def list_targets(self, holders: Set[NodeId], sources: Set[NodeId]) -> list[NodeId]:
        """Return the nodes of which the first should get the next copy; none: there are enough.

        Args:
            holders: The nodes that could start a task without a pull.
            sources: Those of them from which the project may copy the image to other nodes.
        """
        targets = [node_id for node_id in self.required if node_id not in holders]
        lacking = [n for n in self.candidates if n not in holders and n not in self.required]
        counted = {n for n in sources if n in self.users or n in self.required + self.candidates}
        zones = {self.zones[node_id] for node_id in counted}
        if len(zones) == 1:
            targets += [node_id for node_id in lacking if self.zones[node_id] not in zones]
        if len(counted) < (UNPINNED_COPIES_MIN if self.record.spare_image_name else COPIES_MIN):
            targets += [node_id for node_id in lacking if node_id not in targets]
        return targets


def map_ready_nodes(snapshot: Snapshot, observed: ObservedState) -> dict[NodeId, NodeInfo]:
    """Return the nodes that can send and receive images."""
    return {
        node_id: node.info
        for node_id, node in observed.nodes.items()
        if node.condition is NodeCondition.READY and node.info and node_id in snapshot.nodes
        if not node.engine_unresponsive_since_unix_s
    }


def list_wanted_copies(
    snapshot: Snapshot, observed: ObservedState
) -> dict[ServiceKey, WantedCopies]:
    """Return the services whose images need copies. A stopped one does only if it was built."""
    ready = map_ready_nodes(snapshot, observed)
    order, zones = sorted(ready), {node_id: snapshot.nodes[node_id].zone for node_id in ready}
    users, replicas = _index_users(snapshot, observed, ready), _index_replicas(snapshot)
    has_zones, wanted = len(set(zones.values())) > 1, {}
    for key, newest in snapshot.services.items():
        revision = target_revision(newest, snapshot.rollouts.get(key))
        record = snapshot.service_revision(key, revision) or newest
        image, name = record.spec.pinned_image, record.local_image_names[-1]
        is_built = is_sent(image.reference)
        is_idle = record.spec.is_stopped or record.spec.mode.kind in GLOBAL_KINDS
        if record.spec.dray.run is not None or (is_idle and not is_built):
            continue
        # Each image starts at another node, and every leader at the same one.
        start = zlib.crc32(name.encode()) % max(len(order), 1)
        rotated = order[start:] + order[:start]
        eligible = _list_eligible(snapshot, ready, record, rotated)
        required = [node_id for node_id in replicas.get(key, ()) if node_id in ready]
        if image.pull_policy is PullPolicy.NEVER:  # its tasks copy no image either
            required += islice(eligible, POSSIBLE_SOURCES_MAX)
        candidates = list(islice(eligible, CANDIDATES_MAX))
        if has_zones and len(near := {zones[node_id] for node_id in candidates}) == 1:
            candidates += islice((other for other in eligible if zones[other] not in near), 1)
        if is_built:  # any node can keep it for a node that replaces the eligible one
            candidates += rotated[: CANDIDATES_MAX - min(len(candidates), CANDIDATES_MAX)]
        wanted[key] = WantedCopies(
            record,
            users.get((key.project, name), {}),
            tuple(dict.fromkeys(required)),
            tuple(dict.fromkeys(candidates)),
            zones,
        )
    return wanted


def _list_eligible(
    snapshot: Snapshot,
    ready: Mapping[NodeId, NodeInfo],
    record: ServiceRecord,
    order: Sequence[NodeId],
) -> Iterator[NodeId]:
    for node_id in order:
        node = snapshot.nodes[node_id]
        is_active = node.availability is Availability.ACTIVE
        if is_active and is_eligible(record.spec, node, ready[node_id]):
            yield node_id


def _index_users(
    snapshot: Snapshot, observed: ObservedState, ready: Mapping[NodeId, NodeInfo]
) -> dict[tuple[str, str], dict[NodeId, str]]:
    """Return the nodes whose tasks have each image, by project and name."""
    users: defaultdict[tuple[str, str], dict[NodeId, str]] = defaultdict(dict)
    names: dict[tuple[ServiceKey, int], str] = {}
    for node_id in ready.keys() & snapshot.assignments.keys():
        for task in snapshot.assignments[node_id].tasks:
            report, key = observed.attempts.get(task.task_id), task.slot.service_key
            if task.stop or report is None or not report.image_digest:
                continue
            if (key, task.service_revision) not in names:
                record = find_effective_record(snapshot, task)
                names[key, task.service_revision] = record.local_image_names[-1] if record else ""
            users[key.project, names[key, task.service_revision]][node_id] = report.image_digest
    return users


def _index_replicas(snapshot: Snapshot) -> dict[ServiceKey, list[NodeId]]:
    """Return the nodes that have replicas of the volumes that each service uses or follows."""
    replicas: defaultdict[ServiceKey, list[NodeId]] = defaultdict(list)
    for group in list_groups(snapshot):
        followers = {*list_sidecars(snapshot, group.services), *list_companions(snapshot, group)}
        for key in chain(group.services, followers):
            replicas[key] += group.holders
    return replicas
