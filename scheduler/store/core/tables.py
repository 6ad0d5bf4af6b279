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
from typing import Any, Final

from dray.errors import DrayError
from dray.model import (
    Assignment,
    Availability,
    ClusterRecord,
    GossipKey,
    NodeRecord,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    SlotKey,
    StoreRevision,
)
from dray.names import NodeId, SchedulerId
from dray.scheduler.store.core.alert_records import ProblemLog
from dray.scheduler.store.core.assignments import DamagedValue
from dray.scheduler.store.core.codec import StoredValue, decode
from dray.scheduler.store.core.keys import KeyKind, ParsedKey, parse_key
from dray.scheduler.store.core.records import (
    AuthorityRecord,
    KeyringRecord,
    LeaderRecord,
    MoveRecord,
    MovesRecord,
    PendingRecord,
    RebalancingRecord,
    SealingRecord,
    StagedRecord,
    StagedWrite,
)
from dray.scheduler.store.core.shared_environments import (
    shared_environment_key_of,
    with_environment,
)
from dray.scheduler.store.core.snapshot import Leader, Snapshot, VolumeKey
from dray.scheduler.store.core.subnets import subnet_of
from dray.scheduler.store.interface import Change, Item
from dray.views import Upgrade

__all__ = ["DecodedChange", "StoreTables", "decode_change"]


@dataclass(frozen=True, slots=True)
class DecodedChange:
    """A change with its key parsed and its value decoded.

    Attributes:
        key: The parsed key.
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


@dataclass(frozen=True, slots=True)
class _TableMapping:
    """Maps one kind of key to its table, its key in that table, and the value to keep."""

    table: str
    key: Callable[[tuple[str, ...]], object]
    value: Callable[[Any], object] = lambda value: value


def _service_key_from_parts(parts: tuple[str, ...]) -> ServiceKey:
    return ServiceKey(parts[0], parts[1])


_TABLE_MAPPINGS: Final[dict[KeyKind, _TableMapping]] = {
    KeyKind.SERVICE: _TableMapping("services", _service_key_from_parts),
    KeyKind.REVISION: _TableMapping(
        "revisions", lambda parts: (_service_key_from_parts(parts), ServiceRevision(int(parts[2])))
    ),
    KeyKind.NODE: _TableMapping("nodes", lambda parts: NodeId(parts[0])),
    KeyKind.ASSIGNMENT: _TableMapping("assignments", lambda parts: NodeId(parts[0])),
    KeyKind.VOLUME: _TableMapping("volume_pins", lambda parts: VolumeKey(parts[0], parts[1])),
    KeyKind.JOB: _TableMapping(
        "job_verdicts", lambda parts: SlotKey(parts[0], parts[1], int(parts[2]))
    ),
    KeyKind.ROLLOUT: _TableMapping("rollouts", _service_key_from_parts),
    KeyKind.PROJECT: _TableMapping("projects", lambda parts: parts[0]),
    KeyKind.SYNC: _TableMapping("syncs", lambda parts: parts[0]),
    KeyKind.BACKUP_TARGET: _TableMapping("backup_targets", lambda parts: parts[0]),
    KeyKind.BACKUP_STATUS: _TableMapping("backup_statuses", lambda parts: VolumeKey(*parts)),
    KeyKind.ALERT_TARGET: _TableMapping("alert_targets", lambda parts: parts[0]),
    KeyKind.SILENCE: _TableMapping("silences", lambda parts: parts[0]),
    KeyKind.SCHEDULER: _TableMapping("schedulers", lambda parts: SchedulerId(parts[0])),
    KeyKind.NODE_NAME: _TableMapping("node_names", lambda parts: parts[0], NodeId),
    KeyKind.SUBNET: _TableMapping("subnets", lambda parts: int(parts[0]), NodeId),
    KeyKind.VIP: _TableMapping(
        "vips", lambda parts: parts[0], lambda text: ServiceKey(*text.split("/", 1))
    ),
    KeyKind.NODE_VERDICT: _TableMapping("node_verdicts", lambda parts: NodeId(parts[0])),
    KeyKind.CRON: _TableMapping("cron_verdicts", _service_key_from_parts),
    KeyKind.SCALING: _TableMapping("scalings", _service_key_from_parts),
    KeyKind.RUN: _TableMapping(
        "run_verdicts", lambda parts: (_service_key_from_parts(parts), int(parts[2]))
    ),
    KeyKind.EVENT: _TableMapping("events", lambda parts: int(parts[0]), lambda batch: batch.events),
    KeyKind.PENDING_CHANGE: _TableMapping("pending", lambda parts: parts[0]),
    KeyKind.DEPLOY_KEY: _TableMapping("deploy_keys", lambda parts: parts[0]),
    KeyKind.TOKEN: _TableMapping("tokens", lambda parts: parts[0]),
    KeyKind.USER: _TableMapping("users", lambda parts: parts[0]),
    KeyKind.INGRESS_KEY: _TableMapping("ingress_keys", lambda parts: parts[0]),
}
_SEALED_KINDS: Final = frozenset(
    {KeyKind.INGRESS_KEY, KeyKind.SYNC, KeyKind.BACKUP_TARGET, KeyKind.ALERT_TARGET}
)
_TABLE_NAMES: Final = (
    "contents",
    "damaged",
    "environments",
    "environment_keys",
    "mod_revisions",
    "sealed_by",
    *(mapping.table for mapping in _TABLE_MAPPINGS.values()),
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


def _decode_item(key: ParsedKey, item: Item) -> DecodedChange | None:
    decoded = decode(item)
    if decoded is None:
        return None
    value = decoded[1]
    if isinstance(value, Assignment) and value.node_id != key.parts[0]:
        raise DamagedValue(f"{item.key} holds the assignment of node {value.node_id}")
    if isinstance(value, StagedRecord):
        changes = (decode_change(_staged_change(write, item)) for write in value.writes)
        staged = tuple(change for change in changes if change is not None)
        return DecodedChange(key, item.key, item, None, staged)
    if (mapping := _TABLE_MAPPINGS.get(key.kind)) is not None:
        mapping.key(key.parts), mapping.value(value)  # an error in either also counts as damage
    return DecodedChange(key, item.key, item, value)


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
        self._cluster: ClusterRecord | None = None
        self._keyring: tuple[GossipKey, ...] = ()
        self._leader: Leader | None = None
        self._authority: AuthorityRecord | None = None
        self._key_rotation: SealingRecord | None = None
        self._migration_target: MoveRecord | None = None
        self._rebalancing: RebalancingRecord | None = None
        self._rebalancing_status: MovesRecord | None = None
        self._problem_log: ProblemLog | None = None
        self._upgrade: Upgrade | None = None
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
        return self._cluster is not None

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
        if self._damaged_nodes and self._cluster is not None:
            placeholders = {
                node_id: self._placeholder_node(node_id, self._cluster)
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
        match change.key.kind:
            case KeyKind.CLUSTER:
                assert change.value is None or isinstance(change.value, ClusterRecord)
                self._cluster = change.value
            case KeyKind.KEYRING:
                record = change.value
                self._keyring = record.keys if isinstance(record, KeyringRecord) else ()
            case KeyKind.LEADER:
                self._leader = _leader(change)
            case KeyKind.AUTHORITY:
                assert change.value is None or isinstance(change.value, AuthorityRecord)
                self._authority = change.value
            case KeyKind.SEALING_KEYS:
                assert change.value is None or isinstance(change.value, SealingRecord)
                self._key_rotation = change.value
            case KeyKind.MIGRATION_TARGET:
                assert change.value is None or isinstance(change.value, MoveRecord)
                self._migration_target = change.value
            case KeyKind.REBALANCING:
                assert change.value is None or isinstance(change.value, RebalancingRecord)
                self._rebalancing = change.value
            case KeyKind.REBALANCING_STATUS:
                assert change.value is None or isinstance(change.value, MovesRecord)
                self._rebalancing_status = change.value
            case KeyKind.PROBLEMS:
                assert change.value is None or isinstance(change.value, ProblemLog)
                self._problem_log = change.value
            case KeyKind.UPGRADE:
                assert change.value is None or isinstance(change.value, Upgrade)
                self._upgrade = change.value
            case KeyKind.REQUEST | KeyKind.PORTS:
                pass
            case KeyKind.CONTENT:
                self._set_table_entry("contents", change.raw_key, change, lambda record: record.ref)
                self._set_table_entry(
                    "sealed_by", change.raw_key, change, lambda record: record.sealed_by
                )
            case KeyKind.ENVIRONMENT:
                self._set_table_entry(
                    "environments", change.raw_key, change, lambda record: record.variables
                )
            case KeyKind.STAGED_CHANGE:
                self._track_staged_part(change)
            case KeyKind.SERVICE | KeyKind.REVISION:
                self._apply_service_change(change)
            case KeyKind.SCALING:
                key = _service_key_from_parts(change.key.parts)
                self._set_table_entry("scalings", key, change, lambda verdict: verdict)
                self._apply_scaling(key)
            case kind:
                if kind in _SEALED_KINDS:
                    self._set_table_entry(
                        "sealed_by", change.raw_key, change, lambda record: record.sealed_by
                    )
                mapping = _TABLE_MAPPINGS[kind]
                self._set_table_entry(
                    mapping.table, mapping.key(change.key.parts), change, mapping.value
                )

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
        mapping = _TABLE_MAPPINGS[change.key.kind]
        key = mapping.key(change.key.parts)
        record = change.value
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
        if record is not None and self._stored_record(mapping.table, key) == record:
            return  # a staged write reached its key; the table already has it
        self._set_table_entry(
            mapping.table, key, dataclasses.replace(change, value=record), mapping.value
        )
        if change.key.kind is KeyKind.SERVICE:
            service = _service_key_from_parts(change.key.parts)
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
        assert self._cluster is not None, "no cluster record"
        if self._cached_snapshot is not None and self._cached_snapshot.revision == revision:
            return self._cached_snapshot
        self._tables_shared_with_snapshot = set(_TABLE_NAMES)
        self._cached_snapshot = Snapshot(
            cluster=self._cluster,
            revision=revision,
            keyring=self._keyring,
            leader=self._leader,
            authority=self._authority,
            sealing=self._key_rotation,
            moving=self._migration_target,
            rebalancing=self._rebalancing,
            moves=self._rebalancing_status,
            problem_log=self._problem_log,
            upgrade=self._upgrade,
            **self._tables,
        )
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
    "cluster",
    "revision",
    "keyring",
    "leader",
    "authority",
    "sealing",
    "moving",
    "rebalancing",
    "moves",
    "problem_log",
    "upgrade",
    *_TABLE_NAMES,
}, "a part of Snapshot has no table"
