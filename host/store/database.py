"""Corrects or clears the member list in a stopped etcd's database; keys and values stay untouched.

etcd records its members twice: in the Raft log and its snapshots, and in the database. Up to 3.5 it
runs with the first; 3.6 runs with the second, which earlier releases let go stale:

- 3.5.1 to 3.5.19 never update a member's record. Promoted members stay learners without a name, and
  moved members keep their old address.
- `etcdctl snapshot restore` of 3.4 keeps the members of the cluster that the snapshot came from.

So the releases that wrote a database decide whether it needs a repair, not the one that starts
with it, and etcd's own repairs are partial. 3.5.26 drops former members, but rewrites a stale
record only when that member restarts. 3.6 keeps former members, and may exit over stale learners.
dray therefore compares the two lists before every start, and writes only if they differ.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from dray.errors import FailedPrecondition
from dray.host.store.bolt import BoltDatabase, open_database
from dray.scheduler.store.core.etcd_members import Member, Membership
from dray.scheduler.store.etcd.raft_log import decode_member, read_logged_membership
from dray.utils import strict_path

_META_BUCKET: Final = b"meta"
_MEMBERS_BUCKET: Final = b"members"
_REMOVED_BUCKET: Final = b"members_removed"
_APPLIED_INDEX_KEY: Final = b"consistent_index"
_APPLIED_TERM_KEY: Final = b"term"  # since 3.5
_RAFT_KEYS: Final = (_APPLIED_INDEX_KEY, _APPLIED_TERM_KEY, b"confState")
_FORMAT_KEY: Final = b"storageVersion"  # since 3.6


def database_file(data_directory: Path) -> Path:
    """Return the path of etcd's database."""
    return data_directory / "member/snap/db"


def read_cluster_version(database: Path) -> str:
    """Return the etcd version of the cluster that wrote a database file; empty if unknown.

    Raises:
        FailedPrecondition: etcd is running, or the database is damaged.
    """
    with open_database(database) as opened:
        return opened.read_bucket(b"cluster").get(b"clusterVersion", b"").decode(errors="replace")


def has_alarm_or_downgrade(database: Path) -> bool:
    """Return whether a database file has cluster state that `etcdutl` would restore with it.

    Raises:
        FailedPrecondition: etcd is running, or the database is damaged.
    """
    with open_database(database) as opened:
        return bool(opened.read_bucket(b"alarm")) or b"downgrade" in opened.read_bucket(b"cluster")


def repair_member_list(data_directory: Path) -> list[str]:
    """Make the database's member list match the Raft log; return the names of those corrected.

    Nothing is written if they match.

    Raises:
        FailedPrecondition: etcd is running, or its files are damaged. Nothing was changed.
        OSError: The disk is full or broken. Nothing was changed.
    """
    if not strict_path.exists(database_file(data_directory)):
        return []
    with open_database(database_file(data_directory)) as database:
        meta = database.read_bucket(_META_BUCKET)
        # 3.4 does not record which membership changes its database has. After 3.6, the database is
        # the only source.
        if _APPLIED_TERM_KEY not in meta or not meta.get(_FORMAT_KEY, b"3.5.").startswith(
            (b"3.5.", b"3.6.")
        ):
            return []
        stored = _read_membership(database)
        logged = read_logged_membership(
            data_directory,
            int.from_bytes(meta[_APPLIED_INDEX_KEY], "big"),
            {*stored.members, *stored.removed_ids},
        )
        if not logged.members:
            raise FailedPrecondition(f"the Raft log in {data_directory} has no members")
        corrected = sorted(_name_differences(stored, logged))
        if corrected:
            members = {
                b"%x" % member_id: _encode_member(member_id, member)
                for member_id, member in logged.members.items()
            }
            removed_ids = stored.removed_ids | logged.removed_ids
            removed = {b"%x" % member_id: b"removed" for member_id in removed_ids}
            database.replace_buckets({_MEMBERS_BUCKET: members, _REMOVED_BUCKET: removed})
        return corrected


def detach_from_cluster(data_directory: Path) -> None:
    """Clear a database's members, their alarms and its log position, so it can start a new cluster.

    Raises:
        FailedPrecondition: etcd is running, or the database is damaged.
        OSError: The disk is full or broken.
    """
    with open_database(database_file(data_directory)) as database:
        meta = database.read_bucket(_META_BUCKET)
        database.replace_buckets(
            {
                _META_BUCKET: {key: value for key, value in meta.items() if key not in _RAFT_KEYS},
                _MEMBERS_BUCKET: {},
                _REMOVED_BUCKET: {},
                b"alarm": {},
                b"cluster": {},  # the oldest version among the members
            }
        )


def _read_membership(database: BoltDatabase) -> Membership:
    try:
        members = {
            int(key, 16): decode_member(json.loads(value))
            for key, value in database.read_bucket(_MEMBERS_BUCKET).items()
        }
        removed_ids = frozenset(int(key, 16) for key in database.read_bucket(_REMOVED_BUCKET))
    except ValueError as error:
        raise FailedPrecondition(f"etcd's database has a damaged member: {error}") from error
    return Membership(members, removed_ids)


def _name_differences(stored: Membership, logged: Membership) -> Iterator[str]:
    for member_id in {*stored.members, *logged.members}:
        old, new = stored.members.get(member_id), logged.members.get(member_id)
        if old != new:
            name = (new.name if new else "") or f"member-{member_id:x}"
            yield name if new else f"{name} (removed)"


def _encode_member(member_id: int, member: Member) -> bytes:
    fields = {
        "id": member_id,
        "peerURLs": member.peer_urls,
        "isLearner": member.is_learner,
        "name": member.name,
        "clientURLs": member.client_urls,
    }
    stored = {name: value for name, value in fields.items() if value}
    return json.dumps(stored, separators=(",", ":")).encode()
