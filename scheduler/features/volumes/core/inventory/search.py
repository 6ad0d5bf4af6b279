"""Lists the data that a write would use without the store knowing which node has it."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cluster.directories import is_directory_key
from dray.data.databases import find_database_mounts, has_database_files
from dray.data.kinds import DataKind, classify_driver, classify_mount, classify_volume
from dray.model import (
    GLOBAL_KINDS,
    Mount,
    MountKind,
    ServiceKey,
    ServiceRecord,
    is_everywhere,
)
from dray.names import NodeId
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.reconcile.data.database_servers import is_active
from dray.scheduler.planning.reconcile.data.places import is_left_behind
from dray.scheduler.planning.reconcile.data.users import DataMount, list_data_mounts
from dray.scheduler.planning.reconcile.data.volumes import (
    is_external_pin_valid,
    must_spread_over_nodes,
)
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import ValueScope
from dray.views import DataQuery

_SLOTS_MAX: Final = 100  # searched for a service whose replicas each have data
_EARLIER_NAMES_MAX: Final = 5  # of one mount
VOLUME_DIRECTORY: Final = re.compile(r"/var/lib/docker/volumes/([^/]+)/_data(?:/.*)?")


@dataclass(frozen=True, slots=True)
class DataUse:
    """A volume or a path that a service needs on its node.

    Attributes:
        key: The key of its pin.
        name: The volume or the path that nodes are asked for.
        slot: The only replica that has it; 0: all have.
        pin: None: its node is not known.
        earlier_names: Other data that its service had at the same target.
        left_behind: The data of removed projects that had the same name within them.
        is_first_use: Its service was not active with this mount before the write.
    """

    mount: DataMount
    key: VolumeKey
    name: str
    slot: int = 0
    pin: VolumePin | None = None
    earlier_names: tuple[str, ...] = ()
    left_behind: tuple[str, ...] = ()
    is_first_use: bool = False

    @property
    def is_external(self) -> bool:
        """Whether dray never creates it."""
        return self.mount.volume is not None and self.mount.volume.external

    @property
    def is_on_each_node(self) -> bool:
        """Whether each replica has its own node's directory at this path."""
        return bool(self.slot) and self.mount.scope is ValueScope.SERVICE


@dataclass(frozen=True, slots=True)
class DataSearch:
    """What a write needs to know from the nodes.

    Attributes:
        uses: The data of all of the project's services.
        wanted: Those that nodes are asked for.
        new_services: The services that may take over from containers of `docker compose`.
        volume_binds: New bind mounts that write into a volume's directory, which pins nothing.
    """

    project: str
    uses: Sequence[DataUse]
    wanted: Sequence[DataUse]
    new_services: Sequence[ServiceRecord]
    volume_binds: Sequence[DataMount]

    def build_query(self) -> DataQuery:
        """Return the query for each node."""
        earlier = (name for use in self.wanted for name in (*use.earlier_names, *use.left_behind))
        names = dict.fromkeys((*(item.name for item in self.wanted), *earlier))
        names.update(dict.fromkeys(mount.name for mount in self.volume_binds))
        has_database = any(has_database_files(r.spec.task.container) for r in self.new_services)
        return DataQuery(tuple(names), self.project if self.new_services else "", has_database)

    def sort_nodes(self, snapshot: Snapshot) -> list[NodeId]:
        """Return all nodes, the most relevant first: not all of a large cluster are asked."""
        names = {use.name for use in self.wanted}
        pinned = {pin.node_id for pin in snapshot.volume_pins.values() if pin.volume in names}
        specs = {u.mount.record.spec.placement: u.mount.record.spec for u in self.wanted}
        constrained = [spec for placement, spec in specs.items() if placement.constraints]

        def rank(node_id: NodeId) -> tuple[bool, bool, str]:
            record = snapshot.nodes[node_id]
            is_chosen = any(may_be_eligible(spec, record) for spec in constrained)
            return node_id not in pinned, not is_chosen, record.name

        return sorted(snapshot.nodes, key=rank)


def plan_search(before: Snapshot, after: Snapshot, project: str) -> DataSearch | None:
    """Return what the nodes must be asked before a write to a project; None: nothing."""
    if not after.nodes:
        return None
    old = services_of(before, project, with_runs=True)
    records = [
        record
        for _, record in sorted(services_of(after, project, with_runs=True).items())
        if record.spec.mode.kind not in GLOBAL_KINDS and _may_have_data(record)
    ]
    changed = {
        record.spec.name: record
        for record in records
        if (is_active(record) or record.creates_container) and old.get(record.spec.name) != record
    }
    if not changed:
        return None
    starting = {name for name in changed if name not in old or not is_active(old[name])}
    pins = _PinIndex(before, project)
    uses = [use for record in records for use in _list_uses(before, after, record, pins)]
    wanted = [
        use
        for use in uses
        if (name := use.mount.service.service) in changed
        # While a database was stopped, another server may have started, or its files were moved.
        and (
            use.pin is None
            or (name in starting and is_database_mount(use.mount))
            or (name not in old and is_directory_key(use.mount.mount.source))
            or _is_excluded(after, use)
        )
    ]
    new = [r for name, r in changed.items() if name not in old and r.spec.dray.run is None]
    binds = [
        mount
        for name, record in changed.items()
        for mount in list_data_mounts(after, record)
        if _is_volume_bind(mount.mount)
        and record.spec.dray.run is None
        and not (name in old and mount.mount in old[name].spec.task.container.mounts)
    ]
    if new:  # the nodes are asked anyway, and any image may declare a volume
        new += [
            record
            for name, record in sorted(services_of(after, project).items())
            if name not in old and is_active(record) and not _may_have_data(record)
        ]
    return DataSearch(project, uses, wanted, new, binds) if wanted or new or binds else None


def _is_excluded(snapshot: Snapshot, use: DataUse) -> bool:
    """Return whether a service's constraints exclude the node of its data."""
    node = snapshot.nodes.get(use.pin.node_id) if use.pin else None
    return node is not None and not may_be_eligible(use.mount.record.spec, node)


def _is_volume_bind(mount: Mount) -> bool:
    return not mount.read_only and VOLUME_DIRECTORY.fullmatch(mount.source) is not None


def is_database_mount(mount: DataMount) -> bool:
    """Return whether a service's spec shows that it keeps a database in a mount."""
    return mount.mount in find_database_mounts(mount.record.spec.task.container)


def _may_have_data(record: ServiceRecord) -> bool:
    container = record.spec.task.container
    return has_database_files(container) or any(
        mount.kind is MountKind.VOLUME
        or _is_volume_bind(mount)
        or (classify_mount(mount) is DataKind.HOST_PATH)
        for mount in container.mounts
    )


class _PinIndex:
    """Finds the pins that concern one project's mounts."""

    def __init__(self, snapshot: Snapshot, project: str) -> None:
        self._snapshot = snapshot
        self._owned: dict[str, dict[NodeId, VolumePin]] = {}
        self._left: dict[str, list[str]] = {}
        for pin in snapshot.volume_pins.values():
            if pin.is_external:
                continue
            self._owned.setdefault(pin.volume, {})[pin.node_id] = pin
            if pin.project != project and is_left_behind(snapshot, pin):
                self._left.setdefault(_shorten(pin.project, pin.volume), []).append(pin.volume)

    def find(self, mount: DataMount, key: VolumeKey) -> VolumePin | None:
        """Return the pin that the planner follows for a mount."""
        pin = self._snapshot.volume_pins.get(key)
        if mount.volume is None or not mount.volume.external:
            return pin
        if len(owned := self._owned.get(key.volume, {})) == 1:
            return next(iter(owned.values()))
        if pin is not None and pin.is_external:
            return pin if is_external_pin_valid(self._snapshot, pin, mount.record.spec) else None
        return pin

    def list_left_behind(self, key: VolumeKey) -> list[str]:
        """Return the data of removed projects that had the same name within them."""
        return self._left.get(_shorten(key.project, key.volume), [])[:_EARLIER_NAMES_MAX]


def _shorten(project: str, name: str) -> str:
    return posixpath.basename(name).removeprefix(f"{project}_")


def _list_uses(
    before: Snapshot, after: Snapshot, record: ServiceRecord, pins: _PinIndex
) -> Iterator[DataUse]:
    old = before.services.get(ServiceKey(record.project, record.spec.name))
    used = old.spec.task.container.mounts if old and is_active(old) else ()
    for mount in list_data_mounts(after, record):
        volume, device = mount.volume, ""
        if (
            volume
            and not volume.external
            and not classify_driver(volume.driver, volume.driver_opts).is_managed
        ):
            kind = classify_volume(volume)
            if kind is DataKind.BOUND_VOLUME:
                device = dict(volume.driver_opts).get("device", "")
            elif kind is not DataKind.PLUGIN_VOLUME:
                continue
        for slot, pinned_name in _list_pinned_names(mount):
            key, name = VolumeKey(record.project, pinned_name), device or mount.expand(slot or 1)
            pin, earlier, left = pins.find(mount, key), set[str](), set[str]()
            if pin is None and mount.is_written:
                earlier = set(_list_replaced_names(before, mount, slot)) - {name}
                left = set(
                    pins.list_left_behind(key) if mount.volume or is_database_mount(mount) else ()
                ) - {name}
            yield DataUse(
                mount,
                key,
                name,
                slot,
                pin,
                tuple(sorted(earlier)),
                tuple(sorted(left)),
                is_first_use=mount.mount not in used,
            )


def _list_pinned_names(mount: DataMount) -> list[tuple[int, str]]:
    """Return the slots with the names of their pins, as `pinning_volume_keys` has them."""
    spec, name, is_bind = mount.record.spec, mount.name, mount.mount.kind is MountKind.BIND
    slots = range(1, min(spec.mode.replicas, _SLOTS_MAX) + 1)
    is_template = mount.expand(1) != name
    if mount.scope is ValueScope.TASK or (is_bind and is_everywhere(name)):
        return []
    if mount.volume is not None and mount.volume.external:
        return [] if is_template or must_spread_over_nodes(spec) else [(0, name)]
    if is_bind and must_spread_over_nodes(spec):
        return [(slot, name if slot == 1 else f"{name}//{slot}") for slot in slots]
    if mount.scope is ValueScope.SLOT:
        return [(slot, mount.expand(slot)) for slot in slots]
    return [(0, mount.expand(1))]


def _list_replaced_names(before: Snapshot, mount: DataMount, slot: int) -> list[str]:
    """Return what the service had at a mount's target; a new volume gets a warning elsewhere."""
    old = before.services.get(mount.service)
    if old is None or (mount.volume is not None and not mount.volume.external):
        return []
    earlier = list_data_mounts(before, old)
    return [m.expand(slot or 1) for m in earlier if m.mount.target == mount.mount.target]
