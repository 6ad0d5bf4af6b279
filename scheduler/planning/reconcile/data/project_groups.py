"""Finds a project's group: its single replicas, which prefer to share a node with its data.

Shared volumes (`colocation_groups`) and host ties (`host_groups`) require one node. This tie is
weaker: it only chooses among the nodes that have room, and nothing about it is stored.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import permutations
from typing import Final

from dray.model import PackingPolicy, ServiceKey, ServiceModeKind, ServiceSpec, SlotKey, has_data
from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.member_sets import (
    find_set,
    has_replicating_peers,
    list_member_pins,
    list_project_records,
)
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot

MEMBERS_MAX: Final = 100  # a larger project forms no group, because a split compares all pairs

# The weights of the links between two services. A split cuts the lightest links.
NETWORK_LINK: Final = 1
CLIENT_LINK: Final = 100
DATABASE_LINK: Final = 1_000
REQUIRED_LINK: Final = 100_000


@dataclass(frozen=True, eq=False)
class ProjectGroup:
    """The services of one project that prefer to share a node.

    Attributes:
        specs: The newest specification of each member, sorted by name.
        anchors: Other services of the project, whose data attracts the members.
    """

    project: str
    specs: Mapping[ServiceKey, ServiceSpec]
    anchors: tuple[ServiceKey, ...] = ()

    def weigh_link(self, one: ServiceKey, other: ServiceKey) -> int:
        """Return how closely two members are connected; 0 if nothing connects them."""
        return max(self._links.get((one, other), 0), self._links.get((other, one), 0))

    def list_connected(self, start: ServiceKey) -> list[ServiceKey]:
        """Return the members that use a member or are used by it, at any depth, and itself."""
        found = [start]
        for key in found:  # the list grows
            linked = (other for other in self.specs if self.weigh_link(key, other) >= CLIENT_LINK)
            found += [other for other in linked if other not in found]
        return found

    @cached_property
    def _links(self) -> dict[tuple[ServiceKey, ServiceKey], int]:
        specs, links = self.specs, {}
        used = {key: _list_used_names(spec) for key, spec in specs.items()}
        networks = {key: {n.network for n in spec.task.networks} for key, spec in specs.items()}
        sources = {
            key: {mount.source for mount in spec.task.container.mounts if mount.source}
            for key, spec in specs.items()
            if has_data(spec.task.container)
        }
        for client, server in permutations(specs, 2):
            shares_data = not sources.get(client, set()).isdisjoint(sources.get(server, ()))
            if shares_data or server.service in specs[client].task.lenders:
                links[client, server] = REQUIRED_LINK
            elif server.service in used[client]:
                links[client, server] = DATABASE_LINK if server in sources else CLIENT_LINK
            elif networks[client] & networks[server]:
                links[client, server] = NETWORK_LINK
        return links


def _list_used_names(spec: ServiceSpec) -> set[str]:
    """Return a service's dependencies, and the words in its environment, as in `DB_HOST=db`."""
    values = " ".join(variable.value or "" for variable in spec.task.container.environment)
    return {*(item.service for item in spec.depends_on), *re.findall(r"[\w-]+", values)}


def get_project_group(snapshot: Snapshot, project: str) -> ProjectGroup | None:
    """Return a project's group, or None if it has none."""
    groups = _get_cache(IndexKey(snapshot, (snapshot.services, snapshot.projects)))
    if project not in groups:
        groups[project] = _build_group(snapshot, project)
    return groups[project]


def find_project_group(snapshot: Snapshot, key: ServiceKey) -> ProjectGroup | None:
    """Return the group of which a service is a member, or None."""
    record = snapshot.services.get(key)
    if record is None or record.spec.mode.replicas != 1:
        return None
    group = get_project_group(snapshot, key.project)
    return group if group and key in group.specs else None


def list_project_groups(snapshot: Snapshot) -> list[ProjectGroup]:
    """Return the groups of all projects, sorted by project."""
    projects = sorted({key.project for key in snapshot.services})
    return [group for name in projects if (group := get_project_group(snapshot, name))]


def list_service_pins(snapshot: Snapshot, key: ServiceKey) -> list[VolumePin]:
    """Return the pins of the local data of a service's first replica."""
    if not snapshot.volume_pins:
        return []
    return list_member_pins(snapshot, SlotKey(key.project, key.service, 1))


def list_awaited_members(snapshot: Snapshot, key: ServiceKey, node_id: NodeId) -> list[ServiceKey]:
    """Return the members with data on a node, with which a member without data waits for it."""
    group = find_project_group(snapshot, key) if snapshot.volume_pins else None
    if group is None or list_service_pins(snapshot, key):
        return []
    return [
        member
        for member in group.specs
        for pin in list_service_pins(snapshot, member)[:1]
        if pin.node_id == node_id and not pin.is_given_up
    ]


@lru_cache(maxsize=3)
def _get_cache(_identity: IndexKey) -> dict[str, ProjectGroup | None]:
    return {}


def _build_group(snapshot: Snapshot, project: str) -> ProjectGroup | None:
    stored = snapshot.projects.get(project)
    if stored and stored.spec.policy is not PackingPolicy.INHERIT:
        return None
    records = list_project_records(snapshot, project)
    specs = [r.spec for r in records if r.spec.mode.kind is ServiceModeKind.REPLICATED]
    if len([spec for spec in specs if spec.mode.replicas == 1]) > MEMBERS_MAX:
        return None
    members, anchors = {}, []
    for spec in sorted(specs, key=lambda spec: spec.name):
        key = ServiceKey(project, spec.name)
        if _may_be_member(spec) and not has_replicating_peers(snapshot, key):
            members[key] = spec
        elif has_data(spec.task.container) and not find_set(snapshot, key):
            anchors.append(key)
    is_fully_reserved = all(spec.task.reservations.memory_bytes for spec in members.values())
    if is_fully_reserved or len(members) + len(anchors) < 2:
        return None
    return ProjectGroup(project, members, tuple(anchors))


def _may_be_member(spec: ServiceSpec) -> bool:
    options, reserved = spec.dray, spec.task.reservations
    is_single = spec.mode.replicas == 1 and not options.autoscale
    is_job = options.run or options.schedule
    has_policy = options.policy is not PackingPolicy.INHERIT
    has_preferences = options.affinities or spec.placement.spread_over
    needs_devices = reserved.gpu or reserved.generic or reserved.devices
    return is_single and not (is_job or has_policy or has_preferences or needs_devices)
