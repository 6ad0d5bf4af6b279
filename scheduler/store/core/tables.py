"""Applies store changes to in-memory tables and produces immutable `Snapshot`s of them.

A `StoreTables` holds one table for each mapping of `Snapshot`, and a change updates only its entry.
Tables are copy-on-write, so a snapshot costs a copy of the tables that changed since the last one
(0.1 ms for 10,000 entries).

A project change that is too large for one transaction is staged (`staging`): its writes are stored
first, without effect, and all take effect at the revision at which a `PendingRecord` names them.
From then on they are in the snapshot, even before they are written to their final keys.

An unreadable value appears only in the table `damaged`, so that one project or node does not block
the others. Planners and writers must check it: absent is not the same as damaged.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final

from dray.errors import DrayError
from dray.model import (
    Assignment,
    Availability,
    ClusterRecord,
    NodeRecord,
    ServiceKey,
    ServiceRecord,
    StoreRevision,
)
from dray.names import NodeId
from dray.scheduler.store.core import legacy
from dray.scheduler.store.core.assignments import DamagedValue
from dray.scheduler.store.core.codec import StoredValue, decode_as
from dray.scheduler.store.core.keys import KeyKind, ParsedKey, parse_key
from dray.scheduler.store.core.records import (
    LeaderRecord,
    PendingRecord,
    StagedRecord,
    StagedWrite,
)
from dray.scheduler.store.core.shared_environments import (
    shared_environment_key_of,
    with_environment,
)
from dray.scheduler.store.core.snapshot import Leader, Snapshot
from dray.scheduler.store.core.subnets import subnet_of
from dray.scheduler.store.interface import Change, Item


@dataclass(frozen=True, slots=True)
class DecodedChange:
    """A change with its key parsed and its value decoded.

    Attributes:
        raw_key: The key as stored.
        item: The item; None: it was deleted.
        value: Its value; None: it was deleted, or the value is not kept in memory.
        staged_changes: The changes that a part of a staged change will make.
        decode_error: Why the value cannot be read; empty: it can.
    """

    key: ParsedKey
    raw_key: str
    item: Item | None
    value: StoredValue | None = None
    staged_changes: tuple[DecodedChange, ...] = ()
    decode_error: str = ""

    @property
    def index(self) -> Any:
        """The key of the value in its table."""
        build = self.key.kind.build_index
        return self.raw_key if build is None else build(*self.key.parts)


_TABLE_NAMES: Final = (
    "damaged",
    "environment_keys",
    "mod_revisions",
    "sealed_by",
    *(kind.field for kind in KeyKind if kind.field and kind.part_count),
)


# Without these records nothing works, so damage to them is raised.
_REQUIRED_KINDS: Final = frozenset({KeyKind.CLUSTER, KeyKind.KEYRING, KeyKind.AUTHORITY})
_DECODE_ERRORS: Final = (DrayError, AssertionError, LookupError, TypeError, ValueError)


def decode_change(change: Change) -> DecodedChange | None:
    """Return a change decoded; None for a key that this version of dray does not know.

    Raises:
        DamagedValue: The cluster record, the keyring or the CA record cannot be read.
    """
    key = parse_key(change.key)
    if key is None:
        return None
    if change.item is None or key.kind is KeyKind.REQUEST:
        return DecodedChange(key, change.key, change.item)
    try:
        return _decode_item(key, change.item)
    except _DECODE_ERRORS as error:
        if key.kind in _REQUIRED_KINDS:
            raise
        damage = str(error) or type(error).__name__
        return DecodedChange(key, change.key, change.item, decode_error=damage)


def _decode_item(key: ParsedKey, item: Item) -> DecodedChange:
    value = decode_as(item, key.kind.record_class)
    if key.kind is KeyKind.DRAIN:
        value = legacy.normalize_drained_slots(value)
    if isinstance(value, Assignment) and value.node_id != key.parts[0]:
        raise DamagedValue(f"{item.key} holds the assignment of node {value.node_id}")
    if isinstance(value, StagedRecord):
        changes = (decode_change(_staged_change(write, item)) for write in value.writes)
        staged = tuple(change for change in changes if change is not None)
        return DecodedChange(key, item.key, item, None, staged)
    change = DecodedChange(key, item.key, item, value)
    if key.kind.field:
        _ = change.index, key.kind.select(value)  # an error in either also counts as damage
    return change


def _staged_change(write: StagedWrite, part: Item) -> Change:
    """Return the change that a staged write makes, provisionally at its part's revision."""
    if write.value is None:
        return Change(write.key, None)
    item = Item(write.key, write.value, part.mod_revision, part.mod_revision)
    return Change(write.key, item)


class StoreTables:
    """The store's content as in-memory tables, updated incrementally."""

    def __init__(self) -> None:
        """Start with nothing."""
        self._tables: dict[str, dict[Any, Any]] = {name: {} for name in _TABLE_NAMES}
        self._tables_shared_with_snapshot: set[str] = set()
        self._singles: dict[str, Any] = {}  # the kinds with one record, by field
        self._cached_snapshot: Snapshot | None = None
        self._staged_parts_by_change: dict[
            str, dict[str, tuple[DecodedChange, ...]]
        ] = {}  # by change, then by part
        self._damaged_nodes: set[NodeId] = set()  # whose records are damaged
        self._stored_autoscaled_services: dict[
            ServiceKey, ServiceRecord
        ] = {}  # autoscaled services as stored

    @property
    def has_cluster(self) -> bool:
        """Whether the cluster's record exists: `dray init` was run."""
        return "cluster" in self._singles

    def apply(self, changes: Iterable[DecodedChange]) -> None:
        """Apply the changes of one revision, or of a listing."""
        self._cached_snapshot = None
        pending_changes: list[DecodedChange] = []
        for change in changes:
            self._apply_change(change)
            if isinstance(change.value, PendingRecord):
                pending_changes.append(change)
        for change in pending_changes:  # last: a listing may already contain some of its writes
            self._apply_staged(change)
        if self._damaged_nodes and self.has_cluster:
            placeholders = {
                node_id: self._placeholder_node(node_id, self._singles["cluster"])
                for node_id in self._damaged_nodes
            }
            self._writable_table("nodes").update(placeholders)

    def _apply_change(self, change: DecodedChange) -> None:
        """Apply one change; an unreadable value leaves its table and is noted as damaged."""
        self._record_mod_revision(change)
        if change.decode_error:
            self._writable_table("damaged")[change.raw_key] = change.decode_error
        elif change.raw_key in self._tables["damaged"]:
            del self._writable_table("damaged")[change.raw_key]
        if change.key.kind is KeyKind.NODE:
            update = self._damaged_nodes.add if change.decode_error else self._damaged_nodes.discard
            update(NodeId(change.key.parts[0]))
        if change.decode_error:
            with contextlib.suppress(ValueError):  # the key itself is malformed
                self._update_tables(dataclasses.replace(change, item=None, value=None))
        else:
            self._update_tables(change)

    def _placeholder_node(self, node_id: NodeId, cluster: ClusterRecord) -> NodeRecord:
        """Return a paused placeholder for a damaged node record, so it does not look removed."""
        names = (name for name, owner in self._tables["node_names"].items() if owner == node_id)
        numbers = (index for index, owner in self._tables["subnets"].items() if owner == node_id)
        number = next(numbers, None)
        return NodeRecord(
            node_id,
            cluster.cluster_id,
            next(names, node_id),
            "" if number is None else subnet_of(cluster, number),
            availability=Availability.PAUSE,
        )

    def _update_tables(self, change: DecodedChange) -> None:
        kind = change.key.kind
        if kind.is_sealed:
            self._set_table_entry("sealed_by", change.raw_key, change, attrgetter("sealed_by"))
        if kind is KeyKind.STAGED_CHANGE:
            self._track_staged_part(change)
        elif kind in (KeyKind.SERVICE, KeyKind.REVISION):
            self._apply_service_change(change)
        elif kind is KeyKind.LEADER:
            self._singles[kind.field] = _leader(change)
        elif kind.field and kind.part_count:
            self._set_table_entry(kind.field, change.index, change, kind.select)
        elif change.value is None:
            self._singles.pop(kind.field, None)
        elif kind.field:
            self._singles[kind.field] = kind.select(change.value)
        if kind is KeyKind.SCALING:
            self._apply_scaling(change.index)

    def _track_staged_part(self, change: DecodedChange) -> None:
        """Keep a part of a staged change, or drop one that was applied or abandoned."""
        change_id, part = change.key.parts
        parts = self._staged_parts_by_change.setdefault(change_id, {})
        if change.item is None:
            parts.pop(part, None)
        else:
            parts[part] = change.staged_changes
        if not parts:
            del self._staged_parts_by_change[change_id]

    def _apply_staged(self, pending: DecodedChange) -> None:
        """Apply the writes of a staged change, at the revision that named it."""
        assert isinstance(pending.value, PendingRecord)
        assert pending.item is not None
        revision = pending.item.mod_revision
        for staged in self._staged_parts_by_change.get(pending.value.change_id, {}).values():
            for change in staged:
                item = change.item and dataclasses.replace(change.item, mod_revision=revision)
                self._apply_change(dataclasses.replace(change, item=item))

    def _apply_service_change(self, change: DecodedChange) -> None:
        """Apply a change of a service's revision, with its environment wherever that is stored."""
        kind, key, record = change.key.kind, change.index, change.value
        environment_key = (
            shared_environment_key_of(record) if isinstance(record, ServiceRecord) else None
        )
        if environment_key is not None:
            assert isinstance(record, ServiceRecord)
            variables = self._tables["environments"].get(environment_key)
            if variables is None:
                damage = f"its environment is missing: {environment_key}"
                self._apply_change(dataclasses.replace(change, value=None, decode_error=damage))
                return
            record = with_environment(record, variables)
            if self._tables["environment_keys"].get(change.raw_key) != environment_key:
                self._writable_table("environment_keys")[change.raw_key] = environment_key
        elif change.raw_key in self._tables["environment_keys"]:
            del self._writable_table("environment_keys")[change.raw_key]
        if record is not None and self._stored_record(kind.field, key) == record:
            return  # a staged write reached its key; the table already has it
        self._set_table_entry(
            kind.field, key, dataclasses.replace(change, value=record), kind.select
        )
        if change.key.kind is KeyKind.SERVICE:
            service = ServiceKey(*change.key.parts)
            self._stored_autoscaled_services.pop(service, None)
            if isinstance(record, ServiceRecord) and record.spec.dray.autoscale is not None:
                self._stored_autoscaled_services[service] = record
                self._apply_scaling(service)

    def _stored_record(self, table: str, key: Any) -> object:
        """Return a service's revision as it was stored."""
        return self._stored_autoscaled_services.get(key) or self._tables[table].get(key)

    def _apply_scaling(self, key: ServiceKey) -> None:
        """Apply the autoscaler's replica count to a service, if it is for this revision."""
        record, verdict = (
            self._stored_autoscaled_services.get(key),
            self._tables["scalings"].get(key),
        )
        if record is None:
            return
        if verdict is not None and verdict.service_revision == record.revision:
            record = dataclasses.replace(record, spec=record.spec.scaled(verdict.replicas))
        self._writable_table("services")[key] = record

    def snapshot(self, revision: StoreRevision) -> Snapshot:
        """Return an immutable snapshot of the current state.

        Args:
            revision: The store revision that the tables are at.
        """
        assert self.has_cluster, "no cluster record"
        if self._cached_snapshot is not None and self._cached_snapshot.revision == revision:
            return self._cached_snapshot
        self._tables_shared_with_snapshot = set(_TABLE_NAMES)
        fields: dict[str, Any] = self._singles | self._tables
        self._cached_snapshot = Snapshot(revision=revision, **fields)
        return self._cached_snapshot

    def _record_mod_revision(self, change: DecodedChange) -> None:
        table = self._writable_table("mod_revisions")
        if change.item is None:
            table.pop(change.raw_key, None)
        else:
            table[change.raw_key] = change.item.mod_revision

    def _set_table_entry(
        self, name: str, key: object, change: DecodedChange, value_of: Callable[[Any], object]
    ) -> None:
        table = self._writable_table(name)
        if change.item is None:
            table.pop(key, None)
        else:
            table[key] = value_of(change.value)

    def _writable_table(self, name: str) -> dict[Any, Any]:
        """Return a table for writing, copied if a snapshot shares it."""
        if name in self._tables_shared_with_snapshot:
            self._tables_shared_with_snapshot.discard(name)
            self._tables[name] = self._tables[name].copy()
        return self._tables[name]


def _leader(change: DecodedChange) -> Leader | None:
    if change.item is None:
        return None
    assert isinstance(change.value, LeaderRecord)
    return Leader(change.value, change.item.create_revision, change.item.mod_revision)


assert {field.name for field in dataclasses.fields(Snapshot)} == {
    "revision",
    *(kind.field for kind in KeyKind if kind.field),
    *_TABLE_NAMES,
}, "a part of Snapshot has no table"
