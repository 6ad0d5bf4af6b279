"""Reads the members and their changes from a stopped etcd's Raft snapshots and write-ahead log."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import DecodeError

from dray.errors import FailedPrecondition
from dray.scheduler.store.core.etcd_members import (
    Added,
    Member,
    Membership,
    MembershipChange,
    Moved,
    Promoted,
    Published,
    Removed,
    replay_changes,
)
from dray.scheduler.store.etcdpb import storage_pb2 as pb
from dray.utils import strict_path

RECORD_BYTES_MAX: Final = 64 * 1024**2  # a log file's size; a request has at most 1.5 MiB
_ENTRY_RECORD: Final = 2
_MEMBER_CHANGE_ENTRY: Final = 1
_REMOVE_CHANGE: Final = 1
_UPDATE_CHANGE: Final = 2
_ATTRIBUTES_PATH_PATTERN: Final = re.compile(rb"/0/members/([0-9a-f]+)/attributes")


def read_logged_membership(
    data_directory: Path, index: int, accepted_ids: Collection[int]
) -> Membership:
    """Return the membership at a committed position of the log.

    Args:
        accepted_ids: As for `replay_changes`.

    Raises:
        FailedPrecondition: The files are damaged, incomplete, or of an unknown format.
        OSError: They cannot be read.
    """
    try:
        snapshot = _find_snapshot(data_directory / "member/snap", index)
        start = Membership() if snapshot is None else _decode_snapshot(snapshot)
        after = 0 if snapshot is None else snapshot.metadata.index
        changes = _read_changes(data_directory / "member/wal", after, index)
    except (DecodeError, ValueError, KeyError, TypeError) as error:
        raise FailedPrecondition(
            f"cannot read the Raft log in {data_directory}: {error!r}"
        ) from error
    return replay_changes(start, changes, accepted_ids)


def decode_member(fields: Mapping[str, Any]) -> Member:
    """Return a member from etcd's JSON form, which omits empty values."""
    return Member(
        tuple(fields.get("peerURLs") or ()),
        bool(fields.get("isLearner")),
        fields.get("name", ""),
        tuple(fields.get("clientURLs") or ()),
    )


def _find_snapshot(directory: Path, index: int) -> pb.RaftSnapshot | None:
    """Return the newest intact snapshot that is not past a position."""
    for path in sorted(strict_path.glob(directory, "*-*.snap"), key=_index_in_name, reverse=True):
        if _index_in_name(path) <= index:
            try:
                file = pb.SnapshotFile.FromString(path.read_bytes())
            except DecodeError:  # try an older one
                continue
            if file.data and file.crc == _compute_crc32c(file.data):
                return pb.RaftSnapshot.FromString(file.data)
    return None


def _decode_snapshot(snapshot: pb.RaftSnapshot) -> Membership:
    """Return a snapshot's members.

    Raft's own configuration decides who is a member and who votes: etcd 3.6 fills the rest of the
    snapshot from its database, including that database's errors.
    """
    cluster = json.loads(snapshot.data)["Root"]["Children"]["0"]["Children"]
    nodes = cluster["members"]["Children"]
    configuration = snapshot.metadata.configuration
    members = {}
    for member_id in (*configuration.voters, *configuration.learners):
        fields: dict[str, Any] = {}
        for part in nodes[f"{member_id:x}"]["Children"].values():
            fields |= json.loads(part["Value"])
        is_learner = member_id in configuration.learners
        members[member_id] = replace(decode_member(fields), is_learner=is_learner)
    removed = cluster.get("removed_members", {}).get("Children") or ()
    return Membership(members, frozenset(int(name, 16) for name in removed))


def _read_changes(directory: Path, after: int, until: int) -> list[MembershipChange]:
    """Return the changes at the positions after one, up to and including another."""
    files = sorted(strict_path.glob(directory, "*-*.wal"))
    first = max((n for n, path in enumerate(files) if _index_in_name(path) <= after), default=0)
    changes: list[tuple[int, MembershipChange]] = []
    last_index = after
    for entry in (entry for path in files[first:] for entry in _read_entries(path)):
        if entry.index > last_index + 1:  # the log continues after a later snapshot
            break
        while changes and changes[-1][0] >= entry.index:  # overwritten by a new leader
            changes.pop()
        last_index = max(entry.index, after)
        if after < entry.index <= until and (change := _decode_change(entry)):
            changes.append((entry.index, change))
    if last_index < until:
        raise FailedPrecondition(f"{directory} lacks the entries {last_index + 1} to {until}")
    return [change for _, change in changes]


def _read_entries(path: Path) -> Iterator[pb.LogEntry]:
    """Yield a file's entries, up to its preallocated zeros or a record that a crash has torn."""
    with path.open("rb") as file:
        while frame := int.from_bytes(file.read(8), "little"):
            size, padding = frame % 2**56, frame >> 56 & 7
            if size > RECORD_BYTES_MAX:
                return
            try:
                record = pb.LogRecord.FromString(file.read(size + padding)[:size])
                if record.type == _ENTRY_RECORD:
                    yield pb.LogEntry.FromString(record.data)
            except DecodeError:  # torn by a crash
                return


def _decode_change(entry: pb.LogEntry) -> MembershipChange | None:
    if entry.type == _MEMBER_CHANGE_ENTRY:
        change = pb.MemberChange.FromString(entry.data)
        if change.type == _REMOVE_CHANGE:
            return Removed(change.member_id)
        fields = json.loads(change.context)
        if change.type == _UPDATE_CHANGE:
            return Moved(change.member_id, decode_member(fields).peer_urls)
        if fields.get("isPromote"):
            return Promoted(change.member_id)
        return Added(change.member_id, decode_member(fields))
    request = pb.LoggedRequest.FromString(entry.data)
    if request.HasField("publish"):
        attributes = request.publish.attributes
        return Published(request.publish.member_id, attributes.name, tuple(attributes.client_urls))
    if request.method == b"PUT" and (path := _ATTRIBUTES_PATH_PATTERN.fullmatch(request.path)):
        member = decode_member(json.loads(request.value))
        return Published(int(path[1], 16), member.name, member.client_urls)
    return None


def _index_in_name(path: Path) -> int:
    """Return a snapshot's position, or that of a log file's first entry."""
    return int(path.stem.partition("-")[2], 16)


def _compute_crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:  # a snapshot has a few kB
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF
