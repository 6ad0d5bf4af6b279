"""Encodes and decodes stored values, mapping each kind of key to its record class.

Assignments have a format of their own (`assignments`); everything else is protobuf, so that stored
values follow the wire's rules of compatibility (proto/README.md).

A value that cannot be read is never ignored, see `DamagedValue`: readers report its key and treat
it as something that exists and is unknown.
"""

from __future__ import annotations

from typing import Final, TypeAlias, TypeVar

from dray.convert import from_bytes, register, to_bytes
from dray.errors import InvalidRequest
from dray.model import Assignment, ClusterRecord, NodeRecord, ServiceRecord
from dray.scheduler.store.core import records
from dray.scheduler.store.core.alert_records import AlertTargetRecord, ProblemLog
from dray.scheduler.store.core.assignments import DamagedValue, pack_assignment, unpack_assignment
from dray.scheduler.store.core.backup_records import BackupStatus, BackupTargetRecord
from dray.scheduler.store.core.keys import KeyKind, ParsedKey, parse_key
from dray.scheduler.store.interface import Item
from dray.scheduler.store.v1 import records_pb2
from dray.views import Silence, Upgrade, User

register(records_pb2.DESCRIPTOR)

READ_FORMAT_VERSION: Final = (
    1  # raised with each new kind of record that every scheduler must be able to read
)

StoredValue: TypeAlias = (
    Assignment
    | ClusterRecord
    | NodeRecord
    | ServiceRecord
    | User
    | records.AuthorityRecord
    | records.ContentRecord
    | records.CronVerdict
    | records.EnvironmentRecord
    | records.DeployKeyRecord
    | records.EventBatch
    | records.IngressKey
    | records.JobVerdict
    | records.KeyringRecord
    | records.LeaderRecord
    | records.NodeVerdict
    | records.PendingRecord
    | records.ProjectRecord
    | records.RequestRecord
    | records.RolloutVerdict
    | records.ScalingVerdict
    | records.RunVerdict
    | records.SchedulerRecord
    | records.SealingRecord
    | records.MoveRecord
    | records.MovesRecord
    | records.RebalancingRecord
    | records.StagedRecord
    | records.SyncRecord
    | BackupTargetRecord
    | BackupStatus
    | AlertTargetRecord
    | ProblemLog
    | Silence
    | Upgrade
    | records.TokenRecord
    | records.VolumePin
    | str
)
"""The value of a key. Index keys hold text: an id, or `project/service`."""

_StoredT = TypeVar("_StoredT")

RECORD_CLASSES: Final[dict[KeyKind, type]] = {
    KeyKind.CLUSTER: ClusterRecord,
    KeyKind.KEYRING: records.KeyringRecord,
    KeyKind.LEADER: records.LeaderRecord,
    KeyKind.SCHEDULER: records.SchedulerRecord,
    KeyKind.PROJECT: records.ProjectRecord,
    KeyKind.SYNC: records.SyncRecord,
    KeyKind.BACKUP_TARGET: BackupTargetRecord,
    KeyKind.BACKUP_STATUS: BackupStatus,
    KeyKind.ALERT_TARGET: AlertTargetRecord,
    KeyKind.SILENCE: Silence,
    KeyKind.PROBLEMS: ProblemLog,
    KeyKind.SERVICE: ServiceRecord,
    KeyKind.REVISION: ServiceRecord,
    KeyKind.CONTENT: records.ContentRecord,
    KeyKind.ENVIRONMENT: records.EnvironmentRecord,
    KeyKind.STAGED_CHANGE: records.StagedRecord,
    KeyKind.PENDING_CHANGE: records.PendingRecord,
    KeyKind.NODE: NodeRecord,
    KeyKind.REQUEST: records.RequestRecord,
    KeyKind.ASSIGNMENT: Assignment,
    KeyKind.JOB: records.JobVerdict,
    KeyKind.VOLUME: records.VolumePin,
    KeyKind.ROLLOUT: records.RolloutVerdict,
    KeyKind.NODE_VERDICT: records.NodeVerdict,
    KeyKind.CRON: records.CronVerdict,
    KeyKind.SCALING: records.ScalingVerdict,
    KeyKind.RUN: records.RunVerdict,
    KeyKind.EVENT: records.EventBatch,
    KeyKind.AUTHORITY: records.AuthorityRecord,
    KeyKind.DEPLOY_KEY: records.DeployKeyRecord,
    KeyKind.TOKEN: records.TokenRecord,
    KeyKind.USER: User,
    KeyKind.SEALING_KEYS: records.SealingRecord,
    KeyKind.MIGRATION_TARGET: records.MoveRecord,
    KeyKind.REBALANCING: records.RebalancingRecord,
    KeyKind.REBALANCING_STATUS: records.MovesRecord,
    KeyKind.INGRESS_KEY: records.IngressKey,
    KeyKind.UPGRADE: Upgrade,
}
TEXT_VALUED_KINDS: Final = frozenset(
    {KeyKind.NODE_NAME, KeyKind.SUBNET, KeyKind.VIP, KeyKind.PORTS}
)


def encode(value: StoredValue) -> bytes:
    """Return the stored form of a value.

    Raises:
        InvalidRequest: A field cannot be encoded: a number out of range, a malformed id.
    """
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, Assignment):
        return pack_assignment(value)
    return to_bytes(value)


def decode(item: Item) -> tuple[ParsedKey, StoredValue] | None:
    """Return the parsed key and the value of an item; None for a key of a newer version.

    Raises:
        DamagedValue: The value cannot be read; the message names the key.
    """
    key = parse_key(item.key)
    if key is None:
        return None
    if key.kind in TEXT_VALUED_KINDS:
        return key, decode_as(item, str)
    cls = RECORD_CLASSES.get(key.kind)
    return None if cls is None else (key, decode_as(item, cls))


def decode_as(item: Item, cls: type[_StoredT]) -> _StoredT:
    """Return the value of an item.

    Args:
        item: An item of a key whose values are of that class.
        cls: The class.

    Raises:
        DamagedValue: The value cannot be read; the message names the key.
    """
    value: object
    try:
        if cls is str:
            value = item.value.decode()
        elif cls is Assignment:
            value = unpack_assignment(item.value, item.mod_revision)
        else:
            value = from_bytes(item.value, cls)
    except (DamagedValue, InvalidRequest, UnicodeDecodeError) as error:
        raise DamagedValue(
            f"the value of {item.key} (revision {item.mod_revision}) cannot be read: {error}",
            hint="it was damaged, or written by a newer version of dray; nothing was changed",
            context={"key": item.key},
        ) from error
    assert isinstance(value, cls), type(value)
    return value
