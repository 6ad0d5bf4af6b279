"""Recognizes sets: the containers of one clustered program, such as etcd or Patroni.

The replicas of a service that have data of their own are members of a set. So are the services of a
project that run the same program on a common network, each with its own data at the same path.
`x-dray.set` overrides both. Sets follow from the newest revisions, and are not stored.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import product
from typing import Final

from dray.data.catalogue import STORES, is_log_directory
from dray.data.databases import get_image_name, identify_program, is_store
from dray.images import is_sent
from dray.model import (
    MountKind,
    ServiceKey,
    ServiceModeKind,
    ServiceRecord,
    ServiceSpec,
    SlotKey,
    UpdateOrder,
    has_data,
)
from dray.names import NodeId, slot_name
from dray.scheduler.planning.reconcile.data.users import (
    DataMount,
    list_all_data_mounts,
    list_data_mounts,
)
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot, VolumeKey
from dray.templates.swarm import ValueScope

_INDEXES_MAX: Final = 3  # a write compares two snapshots, while the leader reads a third
_NAMED_MEMBERS_MAX: Final = 5
_STANDALONE_IMAGES: Final = frozenset(name for store in STORES for name in store.standalone_images)
_CLUSTER_OPTION: Final = re.compile(
    "(?i)cluster|conf|galera|gtid|master|patroni"
    "|primary|repl|server.id|shard|slave|standby|wal_|wsrep"
)
_QUORUM_MEMBERS_MIN: Final = 3  # two are usually a primary and a standby, which restores nothing
_COMPARED_MAX: Final = 32  # networks, and data paths, of one service


@dataclass(frozen=True)
class MemberSet:
    """The members of one clustered program.

    Attributes:
        name: Unique in the project.
        members: Two or more, sorted, including stopped ones.
        is_presumed: They may well be independent: nothing but their program connects them.
            They stop one at a time, which costs little, but are not kept apart.
    """

    project: str
    name: str
    members: tuple[SlotKey, ...]
    is_presumed: bool = False

    def __hash__(self) -> int:
        return hash((self.project, self.name))

    @cached_property
    def services(self) -> tuple[ServiceKey, ...]:
        """The services of the members."""
        return tuple(dict.fromkeys(member.service_key for member in self.members))

    def format_members(self, members: Sequence[SlotKey]) -> str:
        """Return the names of some members for a message, such as "etcd1, etcd2"."""
        has_replicas = len(self.services) < len(self.members)
        names = ", ".join(
            slot_name(member.service, member.slot) if has_replicas else member.service
            for member in members[:_NAMED_MEMBERS_MAX]
        )
        more = len(members) - _NAMED_MEMBERS_MAX
        return f"{names} and {more} more" if more > 0 else names


def find_set(snapshot: Snapshot, key: ServiceKey) -> MemberSet | None:
    """Return the set of a service's replicas, or None."""
    record = snapshot.services.get(key)
    if record is None or not _may_be_member(record.spec):
        return None
    return _get_index(snapshot).get_sets(key.project).get(key)


def list_sets(snapshot: Snapshot, project: str | None = None) -> list[MemberSet]:
    """Return the sets of one project, or of all."""
    index = _get_index(snapshot)
    projects = sorted(index.records_by_project) if project is None else [project]
    return list(dict.fromkeys(item for name in projects for item in index.get_sets(name).values()))


def list_project_records(snapshot: Snapshot, project: str) -> Sequence[ServiceRecord]:
    """Return the newest revisions of a project's services, from the index of the sets."""
    return _get_index(snapshot).records_by_project.get(project, ())


def has_replicating_peers(snapshot: Snapshot, key: ServiceKey) -> bool:
    """Return whether a task that starts empty can expect its data back from others.

    Without a mount or `x-dray.set` there is no set. Then replicas count unless they are stock
    databases, and so do three or more numbered services that are configured for a cluster.
    """
    record = snapshot.services[key]
    if member_set := find_set(snapshot, key):
        return not member_set.is_presumed
    if record.spec.dray.member_set is not None or _is_standalone(record.spec):
        return False
    if _count_members(record) > 1:
        return True
    if not _has_cluster_option(record.spec):
        return False
    name, image = _strip_number(key.service), get_image_name(record.spec.task.container)
    alike = (
        _strip_number(other.spec.name) == name
        and get_image_name(other.spec.task.container) == image
        for other in _get_index(snapshot).records_by_project[key.project]
    )
    return sum(alike) >= _QUORUM_MEMBERS_MIN


def list_member_pins(snapshot: Snapshot, member: SlotKey) -> list[VolumePin]:
    """Return the pins of the data that keeps a task of a service's newest revision on a node."""
    pins = {}
    for mount in list_all_data_mounts(snapshot, snapshot.services[member.service_key]):
        if mount.owner_slot not in (0, member.slot):
            continue
        name = mount.expand(member.slot)
        if member.slot > 1 and _has_directory_per_node(mount):
            name = f"{mount.name}//{member.slot}"
        pin = snapshot.volume_pins.get(VolumeKey(member.project, name))
        if pin is not None and not (pin.export or pin.is_removed):
            pins[name] = pin
    return list(pins.values())


def list_peer_nodes(snapshot: Snapshot, key: ServiceKey) -> list[NodeId]:
    """Return the node with the data of each member that another service has in a service's set."""
    member_set = find_set(snapshot, key)
    members = member_set.members if member_set and not member_set.is_presumed else ()
    peers = (member for member in members if member.service_key != key)
    return [pin.node_id for peer in peers for pin in list_member_pins(snapshot, peer)[:1]]


class _SetIndex:
    """The sets of a snapshot; a project's are found when they are first needed."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._sets: dict[str, dict[ServiceKey, MemberSet]] = {}
        self.records_by_project: dict[str, list[ServiceRecord]] = {}
        for key, record in snapshot.services.items():
            self.records_by_project.setdefault(key.project, []).append(record)

    def get_sets(self, project: str) -> Mapping[ServiceKey, MemberSet]:
        if project not in self._sets:
            records = sorted(self.records_by_project.get(project, ()), key=lambda r: r.spec.name)
            sets = _find_sets(self._snapshot, [r for r in records if _may_be_member(r.spec)])
            self._sets[project] = {key: item for item in sets for key in item.services}
        return self._sets[project]


def _get_index(snapshot: Snapshot) -> _SetIndex:
    return _build_index(IndexKey(snapshot, (snapshot.services, snapshot.projects)))


@lru_cache(maxsize=_INDEXES_MAX)
def _build_index(key: IndexKey) -> _SetIndex:
    return _SetIndex(key.snapshot)


def _may_be_member(spec: ServiceSpec) -> bool:
    options, container = spec.dray.member_set, spec.task.container
    if options is None and not (container.mounts and has_data(container)):
        return False
    if spec.mode.kind is not ServiceModeKind.REPLICATED or spec.dray.run or spec.dray.schedule:
        return False
    if options is not None:
        return not options.is_denied
    # Clustered programs neither run twice on one member's data, nor come and go with the load.
    return not (spec.dray.canary or spec.dray.autoscale) and (
        spec.update.order is UpdateOrder.STOP_FIRST or is_store(container)
    )


def _find_sets(snapshot: Snapshot, records: Sequence[ServiceRecord]) -> Iterator[MemberSet]:
    by_name: defaultdict[str, list[ServiceRecord]] = defaultdict(list)
    for group in _group_alike(snapshot, [r for r in records if not _get_declared_name(r)]):
        if sum(map(_count_members, group)) > 1:
            name = _choose_name(group)
            by_name[f"{name}.{group[0].spec.name}" if name in by_name else name] = group
    for record in filter(_get_declared_name, records):
        by_name[_get_declared_name(record)].append(record)
    for name, group in sorted(by_name.items()):
        members = sorted(
            SlotKey(record.project, record.spec.name, number + 1)
            for record in group
            for number in range(_count_members(record))
        )
        if len(members) > 1:
            yield MemberSet(group[0].project, name, tuple(members), not _are_related(group))


def _are_related(group: Sequence[ServiceRecord]) -> bool:
    """Return whether services are declared a set, are numbered alike, or one names another."""
    names = {record.spec.name for record in group}
    is_numbered = len(set(map(_strip_number, names))) == 1
    if len(names) == 1 or (is_numbered and not all(_is_standalone(r.spec) for r in group)):
        return True
    for spec in (record.spec for record in group):
        container = spec.task.container
        texts = (*(container.command or ()), *(v.value or "" for v in container.environment))
        words = {word for text in texts for word in re.findall(r"[\w-]+", text)}
        words -= {spec.name, get_image_name(container)}  # `postgres` is also a user
        if spec.dray.member_set or not names.isdisjoint(words):
            return True
    return False


def _is_standalone(spec: ServiceSpec) -> bool:
    """Return whether a service is a stock database that nothing configures for a cluster."""
    container = spec.task.container
    if get_image_name(container) not in _STANDALONE_IMAGES or is_sent(container.image.reference):
        return False
    if container.entrypoint or container.configs or len(container.mounts) > 1:
        return False
    return not _has_cluster_option(spec)


def _has_cluster_option(spec: ServiceSpec) -> bool:
    container = spec.task.container
    texts = (*(container.command or ()), *(variable.name for variable in container.environment))
    return any(map(_CLUSTER_OPTION.search, texts))


def _strip_number(name: str) -> str:
    return re.sub("[0-9]+|[-_][a-z]$", "", name)


def _get_declared_name(record: ServiceRecord) -> str:
    return record.spec.dray.member_set.name if record.spec.dray.member_set else ""


def _count_members(record: ServiceRecord) -> int:
    return record.spec.mode.replicas or record.stopped_replicas or 1


def _choose_name(group: Sequence[ServiceRecord]) -> str:
    names = [record.spec.name for record in group]
    stems = {re.split("[-_.]?[0-9]+$|[-_.][^-_.]*$", name)[0] for name in names}
    stem = names[0] if len(names) == 1 else stems.pop() if len(stems) == 1 else ""
    return stem or get_image_name(group[0].spec.task.container)


def _group_alike(snapshot: Snapshot, records: Sequence[ServiceRecord]) -> list[list[ServiceRecord]]:
    """Return the services that are connected by common traits; one without any is left out."""
    traits = _list_traits(snapshot, records)
    holders: defaultdict[Hashable, list[int]] = defaultdict(list)
    for index, service_traits in enumerate(traits):
        for trait in service_traits:
            holders[trait].append(index)
    groups = []
    for service_traits in traits:
        queue, group = list(service_traits), set[int]()
        for trait in queue:
            for index in set(holders.pop(trait, ())) - group:
                group.add(index)
                queue += traits[index]
        groups += [[records[index] for index in sorted(group)]] if group else []
    return groups


def _list_traits(snapshot: Snapshot, records: Sequence[ServiceRecord]) -> list[list[Hashable]]:
    """Return each service's combinations of its program, a network and a path of its own data."""
    programs = [_list_program_ids(record.spec) for record in records]
    mounts = [[m for m in list_data_mounts(snapshot, record) if m.is_written] for record in records]
    # Another program, such as a backup tool, may mount a member's data too.
    users = Counter(
        use
        for ids, written in zip(programs, mounts, strict=True)
        for use in product(ids, {mount.expand(1) for mount in written})
    )
    traits: list[list[Hashable]] = []
    for record, ids, written in zip(records, programs, mounts, strict=True):
        paths = [""] if record.spec.dray.member_set else []
        paths += [
            mount.mount.target.rstrip("/")
            for mount in written
            if _is_per_replica(mount)
            and not is_log_directory(mount.mount.target)
            and all(users[id_, mount.expand(1)] == 1 for id_ in ids)
        ]
        networks = [attachment.network for attachment in record.spec.task.networks] or [""]
        traits.append(list(product(ids, networks[:_COMPARED_MAX], paths[:_COMPARED_MAX])))
    return traits


def _list_program_ids(spec: ServiceSpec) -> list[tuple[str, str]]:
    """Return a program with its image's name; builds are named by service, so their content too."""
    container = spec.task.container
    reference, program = container.image.reference, identify_program(container)
    contents = [reference.rpartition("-")[2]] if is_sent(reference) else []
    return [(image, program) for image in (get_image_name(container), *contents)]


def _is_per_replica(mount: DataMount) -> bool:
    return (
        _count_members(mount.record) == 1
        or mount.scope is ValueScope.SLOT
        or _has_directory_per_node(mount)
    )


def _has_directory_per_node(mount: DataMount) -> bool:
    is_apart = mount.record.spec.placement.replicas_per_node_max == 1
    return is_apart and mount.mount.kind is MountKind.BIND
