"""Converts between the `Store` interface and etcd's messages, and classifies etcd's errors.

Keys are strings in `Store` and bytes in etcd. Another program's key that is not UTF-8 is escaped,
so that it cannot break a watch.

etcd sends its own errors as gRPC statuses whose text is part of its API. The text is read where the
code alone does not tell whether a request was applied; an unknown text counts as the less certain
case.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable
from typing import Final

import grpc

from dray.errors import (
    DrayError,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    PeerMisbehaved,
    PermissionDenied,
    ResourceExhausted,
)
from dray.model import StoreRevision
from dray.scheduler.store.etcdpb import etcd_pb2 as pb
from dray.scheduler.store.interface import (
    Change,
    Compacted,
    Compare,
    CompareField,
    Item,
    LeaseId,
    LeaseLost,
    Operation,
    Put,
    StoreMember,
    Txn,
)

# etcd says "memberID:10276657743932975437 alarm:NOSPACE" among the errors of its status.
_ALARM_PATTERN: Final = re.compile(r"memberID:(\d+)\s+alarm:(\w+)")


def prefix_end(prefix: bytes) -> bytes:
    """Return the end of the range of all keys that start with `prefix`.

    A zero byte, which etcd reads as "no end", when nothing sorts behind the prefix.
    """
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"


def range_of_prefix(prefix: str) -> tuple[bytes, bytes]:
    """Return first key and end of the range of a prefix; the empty prefix means every key."""
    key = prefix.encode()
    return key or b"\0", prefix_end(key)


def to_item(kv: pb.KeyValue) -> Item:
    """Convert an etcd key-value pair to an `Item`."""
    return Item(
        kv.key.decode(errors="backslashreplace"),
        kv.value,
        StoreRevision(kv.create_revision),
        StoreRevision(kv.mod_revision),
        LeaseId(kv.lease),
    )


def to_change(event: pb.Event) -> Change:
    """Return one key's change."""
    if event.kind == pb.Event.KIND_DELETE:
        return Change(event.kv.key.decode(errors="backslashreplace"), None)
    item = to_item(event.kv)
    return Change(item.key, item)


def build_txn_request(txn: Txn) -> pb.TxnRequest:
    """Return the transaction; if a compare does not hold, it reads every compared key."""
    return pb.TxnRequest(
        compare=[_to_compare(compare) for compare in txn.compares],
        success=[_to_request_op(operation) for operation in txn.operations],
        failure=[_read_request_op(key) for key in _compared_keys(txn.compares)],
    )


def _compared_keys(compares: Iterable[Compare]) -> list[bytes]:
    return sorted({compare.key.encode() for compare in compares})


def _to_compare(compare: Compare) -> pb.Compare:
    message = pb.Compare(key=compare.key.encode(), result=pb.Compare.RESULT_EQUAL)
    match compare.field:
        case CompareField.CREATE_REVISION:
            message.target = pb.Compare.TARGET_CREATE
            message.create_revision = compare.revision
        case CompareField.MOD_REVISION:
            message.target = pb.Compare.TARGET_MOD
            message.mod_revision = compare.revision
    return message


def _to_request_op(operation: Operation) -> pb.RequestOp:
    key = operation.key.encode()
    if isinstance(operation, Put):
        put = pb.PutRequest(key=key, value=operation.value, lease=operation.lease)
        return pb.RequestOp(request_put=put)
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))


def _read_request_op(key: bytes) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key))


def build_watch_request(prefix: str, start_revision: int) -> pb.WatchRequest:
    """Return the request for all changes below a prefix from a revision on."""
    key, range_end = range_of_prefix(prefix)
    return pb.WatchRequest(
        create_request=pb.WatchCreateRequest(
            key=key,
            range_end=range_end,
            start_revision=start_revision,
            progress_notify=True,
            fragment=True,
        )
    )


def to_store_member(address: str, status: pb.StatusResponse) -> StoreMember:
    """Return the status of one server, from its own answer."""
    member_id = status.header.member_id
    alarms = {
        kind
        for text in status.errors
        for member, kind in _ALARM_PATTERN.findall(text)
        if int(member) == member_id
    }
    return StoreMember(
        address=address,
        healthy=True,
        is_leader=status.leader == member_id,
        version=status.version,
        size_bytes=status.db_size_bytes,
        size_in_use_bytes=status.db_size_in_use_bytes,
        alarms=tuple(sorted(alarms)),
        quota_bytes=status.db_size_quota_bytes,
        lacks_leader=status.leader == 0,
    )


class FailureKind(enum.Enum):
    """The outcome of a request whose call failed."""

    NOT_APPLIED = 1  # never sent, or rejected unprocessed: safe to retry on any server
    OUTCOME_UNKNOWN = 2  # connection lost or timed out: it may have been applied
    REFUSED = 3  # rejected by the server: a retry changes nothing


UNHEALTHY_CLUSTER_MESSAGE: Final = "etcdserver: unhealthy cluster"
"""etcd's error for a membership change while servers have not been connected for 5 s."""

_NOT_APPLIED_MESSAGES: Final = (
    "failed to connect to all addresses",  # gRPC: no connection to send it on
    "etcdserver: no leader",  # rejected up front (metadata "hasleader")
    "raft proposal dropped",  # no leader at the moment of proposing
    "etcdserver: too many requests",  # rejected up front
    UNHEALTHY_CLUSTER_MESSAGE,  # membership change rejected up front
)
_OUTCOME_UNKNOWN_CODES: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.INTERNAL,  # gRPC ends streams of a lost connection with this, too
        grpc.StatusCode.UNKNOWN,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.ABORTED,
        grpc.StatusCode.DATA_LOSS,
    }
)
_NOT_ROOT_MESSAGE: Final = "auth: permission denied"  # etcd 3.4 sends it as UNKNOWN
_NO_SPACE_MESSAGE: Final = "database space exceeded"
_NO_SPACE_HINT: Final = (
    "dray compacts and defragments etcd and disarms its alarm: retry in a minute, or see "
    "`dray status`"
)


def classify_failure(code: grpc.StatusCode, details: str) -> FailureKind:
    """Classify the outcome of a failed call."""
    if any(text in details for text in _NOT_APPLIED_MESSAGES):
        return FailureKind.NOT_APPLIED
    if _NOT_ROOT_MESSAGE in details:
        return FailureKind.REFUSED
    return FailureKind.OUTCOME_UNKNOWN if code in _OUTCOME_UNKNOWN_CODES else FailureKind.REFUSED


def refusal_error(code: grpc.StatusCode, details: str) -> DrayError:
    """Return the error for a refused request, which changed nothing."""
    text = f"etcd refused: {details}"
    match grpc.StatusCode.PERMISSION_DENIED if _NOT_ROOT_MESSAGE in details else code:
        case grpc.StatusCode.RESOURCE_EXHAUSTED:
            return ResourceExhausted(
                text, hint=_NO_SPACE_HINT if _NO_SPACE_MESSAGE in details else ""
            )
        case grpc.StatusCode.OUT_OF_RANGE:
            return Compacted(text, hint="list again, then resume from that revision")
        case grpc.StatusCode.NOT_FOUND if "lease" in details:
            return LeaseLost(text)
        case grpc.StatusCode.NOT_FOUND if "member" in details:
            return NotFound(text)
        case grpc.StatusCode.UNAUTHENTICATED | grpc.StatusCode.PERMISSION_DENIED:
            return PermissionDenied(text, hint="check the user and role that etcd was set up with")
        case grpc.StatusCode.INVALID_ARGUMENT:
            return InvalidRequest(text)
        case grpc.StatusCode.FAILED_PRECONDITION:
            return FailedPrecondition(text)
        case _:
            return PeerMisbehaved(f"{text} ({code.name})")
