"""Replays etcd's membership changes, to find the members at one position of its Raft log."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import assert_never


@dataclass(frozen=True, slots=True)
class Member:
    """An etcd member; `name` and `client_urls` are empty until it has started once."""

    peer_urls: tuple[str, ...]
    is_learner: bool = False
    name: str = ""
    client_urls: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Membership:
    """The members by id, and the ids of former members."""

    members: Mapping[int, Member] = field(default_factory=dict)
    removed_ids: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class Added:
    """A request to add a member."""

    member_id: int
    member: Member


@dataclass(frozen=True, slots=True)
class Promoted:
    """A request to give a learner its vote."""

    member_id: int


@dataclass(frozen=True, slots=True)
class Moved:
    """A request to change a member's peer URLs."""

    member_id: int
    peer_urls: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Published:
    """A member's announcement when it starts."""

    member_id: int
    name: str
    client_urls: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Removed:
    """A request to remove a member."""

    member_id: int


MembershipChange = Added | Promoted | Moved | Published | Removed


def replay_changes(
    start: Membership, changes: Iterable[MembershipChange], accepted_ids: Collection[int]
) -> Membership:
    """Return the membership after the changes, leaving out those that etcd rejected.

    Args:
        start: The membership before them.
        changes: The changes in the order of the log.
        accepted_ids: Every id that etcd has ever accepted. The log does not show this, since it
            depends on the limit for learners that etcd ran with.
    """
    members, removed_ids = dict(start.members), set(start.removed_ids)

    def is_taken(urls: tuple[str, ...], member_id: int) -> bool:
        others = (member for other_id, member in members.items() if other_id != member_id)
        return any({*urls} & {*member.peer_urls} for member in others)

    for change in changes:
        member_id = change.member_id
        member = members.get(member_id)
        if member is None:
            is_accepted = member_id in accepted_ids and member_id not in removed_ids
            if isinstance(change, Added) and is_accepted:
                members[member_id] = change.member
            continue
        match change:
            case Added():  # a retry
                pass
            case Promoted():
                members[member_id] = replace(member, is_learner=False)
            case Moved(peer_urls=peer_urls):
                if not is_taken(peer_urls, member_id):
                    members[member_id] = replace(member, peer_urls=peer_urls)
            case Published(name=name, client_urls=client_urls):
                members[member_id] = replace(member, name=name, client_urls=client_urls)
            case Removed():
                del members[member_id]
                removed_ids.add(member_id)
            case _:
                assert_never(change)
    return Membership(members, frozenset(removed_ids))
