"""Adds, promotes, updates and removes the members of an etcd cluster, one at a time.

A new member joins as a learner. It has no vote, so one that never starts cannot cost the quorum.
etcd itself rejects changes that would lose the quorum, but counts a hung member as active.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

from dray.addresses import HostPort, parse_service_url
from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.errors import (
    AlreadyExists,
    DeadlineExceeded,
    DrayError,
    FailedPrecondition,
    NotFound,
    Unavailable,
)
from dray.scheduler.store.etcd.calls import CallEffect, EtcdEndpointPool, EtcdMethod, EtcdTimeouts
from dray.scheduler.store.etcd.messages import UNHEALTHY_CLUSTER_MESSAGE
from dray.scheduler.store.etcdpb import etcd_pb2 as pb
from dray.tls import Tls
from dray.utils.backoff import Backoff
from dray.utils.polling import poll

_MEMBER_LIST_METHOD: Final[EtcdMethod[pb.MemberListRequest, pb.MemberListResponse]] = EtcdMethod(
    "/etcdserverpb.Cluster/MemberList", pb.MemberListResponse
)
_MEMBER_ADD_METHOD: Final[EtcdMethod[pb.MemberAddRequest, pb.MemberAddResponse]] = EtcdMethod(
    "/etcdserverpb.Cluster/MemberAdd", pb.MemberAddResponse
)
_MEMBER_REMOVE_METHOD: Final[EtcdMethod[pb.MemberRemoveRequest, pb.MemberRemoveResponse]] = (
    EtcdMethod("/etcdserverpb.Cluster/MemberRemove", pb.MemberRemoveResponse)
)
_MEMBER_UPDATE_METHOD: Final[EtcdMethod[pb.MemberUpdateRequest, pb.MemberUpdateResponse]] = (
    EtcdMethod("/etcdserverpb.Cluster/MemberUpdate", pb.MemberUpdateResponse)
)
_MEMBER_PROMOTE_METHOD: Final[EtcdMethod[pb.MemberPromoteRequest, pb.MemberPromoteResponse]] = (
    EtcdMethod("/etcdserverpb.Cluster/MemberPromote", pb.MemberPromoteResponse)
)

# A change is refused until all servers have been connected for 5 s, so a call outlasts that.
MEMBERSHIP_TIMEOUTS: Final = EtcdTimeouts(
    call_s=15.0,
    idempotent_write_s=5.0,
    all_unreachable_s=5.0,
    retry_backoff=Backoff(first_s=0.25, max_s=1.0),
)
_PROBE_TIMEOUTS: Final = EtcdTimeouts(call_s=3.0)
RETRY_INTERVAL_S: Final = 0.5

# etcd's error messages, which are part of its API.
_URL_TAKEN_MESSAGE: Final = "Peer URLs already exists"
_TOO_MANY_LEARNERS_MESSAGE: Final = "too many learner members"
# etcd derives a new member's id from its URL and the current second, and refuses a removed id.
_ID_REMOVED_MESSAGE: Final = "member not found"
_TOO_FEW_STARTED_MESSAGE: Final = "not enough started members"
_LEARNER_BEHIND_MESSAGE: Final = "in sync with leader"

_OFFLINE_MEMBERS_HINT: Final = (
    "some members are offline: start them first, or remove those that no longer exist"
)


@dataclass(frozen=True, slots=True)
class EtcdMember:
    """A member of the etcd cluster.

    Attributes:
        member_id: etcd's id; one that was removed never comes back.
        name: Its name; empty until it has started once.
        peer_urls: Where the other servers find it.
        is_learner: It has no vote yet.
        client_urls: Where clients find it; empty until it has started once.
    """

    member_id: int
    name: str
    peer_urls: tuple[str, ...]
    is_learner: bool = False
    client_urls: tuple[str, ...] = ()


def format_initial_cluster(members: Sequence[EtcdMember], peer_url: str, name: str) -> str:
    """Return etcd's `initial-cluster` value for the member with a peer URL.

    Args:
        members: All members: etcd refuses to start with one too few or too many.
        peer_url: The one that will start.
    """
    return ",".join(
        f"{name if peer_url in member.peer_urls else _display_name(member)}={url}"
        for member in members
        for url in member.peer_urls
    )


async def list_members(endpoints: EtcdEndpointPool) -> tuple[EtcdMember, ...]:
    """Return all members, using existing connections."""
    request = pb.MemberListRequest(linearizable=True)
    return _members(
        (await endpoints.call_unary(_MEMBER_LIST_METHOD, request, CallEffect.READ_ONLY)).members
    )


class EtcdMembershipClient:
    """A client of one etcd cluster's membership API."""

    def __init__(
        self,
        addresses: Sequence[HostPort],
        tls: Tls | None,
        *,
        limits: EtcdTimeouts = MEMBERSHIP_TIMEOUTS,
    ) -> None:
        """Make a client; nothing is sent before the first call. Needs a running event loop.

        Args:
            addresses: Addresses of running servers; one is enough.
            tls: Certificates, or None for plain text on this host.
        """
        self._tls = tls
        self._endpoints = EtcdEndpointPool(
            addresses,
            tls,
            insecure=False,
            rng=random.Random(),
            limits=limits,
            log=get_logger("store"),
        )

    async def close(self) -> None:
        """Close all connections."""
        await self._endpoints.close()

    async def list(self) -> tuple[EtcdMember, ...]:
        """Return all members."""
        return await list_members(self._endpoints)

    async def add_learner(self, name: str, peer_url: str, *, has_data: bool, wait_s: float) -> str:
        """Add a server as a learner, unless it is a member; return its `initial-cluster`.

        Args:
            peer_url: Where the others will find it.
            has_data: It has this cluster's etcd data. One that has lost it rejoins as a new member,
                because Raft forbids a member to forget its votes.
            wait_s: How long to wait for another server that is joining.

        Raises:
            AlreadyExists: Another server has the name.
            FailedPrecondition: Members are down, another one is still joining, or the data belongs
                to another cluster.
        """
        members = await self.list()
        known = _find_by_peer_url(members, peer_url)
        other = next(
            (member for member in members if member.name == name and member is not known), None
        )
        if other is not None:
            raise AlreadyExists(
                f"etcd has another server named {name}, at {', '.join(other.peer_urls)}",
                hint="give this host another name, or remove that member first",
            )
        if known is None and has_data:
            raise FailedPrecondition(
                f"{name} has data of an etcd that it does not belong to",
                hint="remove the data from its disk, and let it join again",
            )
        if known is not None and known.name and not has_data:
            await self._remove_member(known)
            known = None
        if known is None:
            members = await self._add_learner_with_retry(peer_url, wait_s)
        return format_initial_cluster(members, peer_url, name)

    async def _add_learner_with_retry(self, peer_url: str, wait_s: float) -> tuple[EtcdMember, ...]:
        request = pb.MemberAddRequest(peer_urls=[peer_url], is_learner=True)

        async def add() -> tuple[EtcdMember, ...]:
            try:
                response = await self._endpoints.call_unary(
                    _MEMBER_ADD_METHOD, request, CallEffect.IDEMPOTENT_WRITE
                )
            except FailedPrecondition as error:
                if (
                    _URL_TAKEN_MESSAGE in error.message
                ):  # the response to an earlier attempt was lost
                    return await self.list()
                raise
            return _members(response.members)

        try:
            return await _retry_on_transient_error(
                add, wait_s, _TOO_MANY_LEARNERS_MESSAGE, _ID_REMOVED_MESSAGE
            )
        except Unavailable as error:
            raise _members_down_error(
                error, "a member can only join while all others are running"
            ) from error
        except DeadlineExceeded as error:
            learners = ", ".join(
                _display_name(member) for member in await self.list() if member.is_learner
            )
            raise FailedPrecondition(
                f"another member is joining etcd and has not started: {learners}",
                hint="only one can join at a time: start that one, or remove it",
            ) from error

    async def promote(self, peer_url: str, *, wait_s: float) -> None:
        """Promote a learner to a voting member once it has caught up. Idempotent.

        Raises:
            NotFound: It is not a member.
            DeadlineExceeded: It has not caught up in time.
        """

        async def promote() -> None:
            member = _find_by_peer_url(await self.list(), peer_url)
            if member is None:
                raise NotFound(f"etcd has no server at {peer_url}", hint="let it join first")
            if member.is_learner:
                request = pb.MemberPromoteRequest(id=member.member_id)
                await self._endpoints.call_unary(
                    _MEMBER_PROMOTE_METHOD, request, CallEffect.IDEMPOTENT_WRITE
                )

        try:
            await _retry_on_transient_error(promote, wait_s, _LEARNER_BEHIND_MESSAGE)
        except DeadlineExceeded as error:
            raise DeadlineExceeded(
                f"the etcd at {peer_url} has not caught up with the others within {wait_s:.0f} s",
                hint="check in its log whether it is running and can reach them",
            ) from error

    async def remove(self, name: str, peer_url: str = "", *, dry_run: bool = False) -> bool:
        """Remove a server permanently; return whether there was one.

        Args:
            peer_url: Where it is; finds also one that has never started and so has no name.

        Raises:
            FailedPrecondition: The cluster would lose its quorum.
        """
        members = await self.list()
        named = next((candidate for candidate in members if name and candidate.name == name), None)
        member = named or _find_by_peer_url(members, peer_url)
        if member is None:
            return False
        if len(members) == 1:
            raise FailedPrecondition(f"{name} is the only member of etcd: all data would be lost")
        if not member.is_learner:
            voters = [other for other in members if other is not member and not other.is_learner]
            if sum(await asyncio.gather(*map(self._is_responding, voters))) <= len(voters) // 2:
                raise FailedPrecondition(_describe_quorum_loss(member), hint=_OFFLINE_MEMBERS_HINT)
        if not dry_run:
            await self._remove_member(member)
        return True

    async def _is_responding(self, member: EtcdMember) -> bool:
        if not member.client_urls:
            return False
        address = parse_service_url(member.client_urls[0]).address
        client = EtcdMembershipClient([address], self._tls, limits=_PROBE_TIMEOUTS)
        try:
            await client.list()
        except DrayError:  # any failure counts as no response
            return False
        finally:
            await client.close()
        return True

    async def remove_learner(self, peer_url: str) -> bool:
        """Remove the member at a URL unless it has a vote; return whether none is left there."""
        member = _find_by_peer_url(await self.list(), peer_url)
        if member is not None and member.is_learner:
            await self._remove_member(member)
        return member is None or member.is_learner

    async def _remove_member(self, member: EtcdMember) -> None:
        request = pb.MemberRemoveRequest(id=member.member_id)
        refused = _describe_quorum_loss(member)
        try:
            await self._endpoints.call_unary(
                _MEMBER_REMOVE_METHOD, request, CallEffect.IDEMPOTENT_WRITE
            )
        except NotFound:  # the response to an earlier attempt was lost
            return
        except Unavailable as error:
            raise _members_down_error(error, refused) from error
        except FailedPrecondition as error:
            if _TOO_FEW_STARTED_MESSAGE in error.message:
                raise FailedPrecondition(refused, hint=_OFFLINE_MEMBERS_HINT) from error
            raise

    async def update_peer_url(self, name: str, peer_url: str) -> bool:
        """Update a member's peer URL; return whether it changed.

        Raises:
            NotFound: There is none of that name.
        """
        member = next(
            (candidate for candidate in await self.list() if candidate.name == name), None
        )
        if member is None:
            raise NotFound(f"etcd has no server named {name}", hint="let it join")
        if member.peer_urls == (peer_url,):
            return False
        request = pb.MemberUpdateRequest(id=member.member_id, peer_urls=[peer_url])
        await self._endpoints.call_unary(
            _MEMBER_UPDATE_METHOD, request, CallEffect.IDEMPOTENT_WRITE
        )
        return True


async def _retry_on_transient_error[T](
    attempt: Callable[[], Awaitable[T]], wait_s: float, *messages: str
) -> T:
    """Retry while etcd rejects an attempt with one of these messages.

    Raises:
        DeadlineExceeded: The error persisted for `wait_s`.
    """
    async for _ in poll(SystemClock(), RETRY_INTERVAL_S, wait_s):
        try:
            return await attempt()
        except (FailedPrecondition, NotFound) as error:
            if not any(message in error.message for message in messages):
                raise
            last_error = error
    raise DeadlineExceeded(last_error.message) from last_error


def _describe_quorum_loss(member: EtcdMember) -> str:
    return f"without {_display_name(member)}, etcd would lose its quorum"


def _members_down_error(error: Unavailable, refused: str) -> DrayError:
    """Return the error for a change that etcd rejects while members are down."""
    if UNHEALTHY_CLUSTER_MESSAGE not in error.message:
        return error
    return FailedPrecondition(refused, hint=_OFFLINE_MEMBERS_HINT)


def _find_by_peer_url(members: Sequence[EtcdMember], peer_url: str) -> EtcdMember | None:
    return next((member for member in members if peer_url in member.peer_urls), None)


def _display_name(member: EtcdMember) -> str:
    """Return the name of a member; one that never started has none."""
    return member.name or f"member-{member.member_id:x}"


def _members(members: Sequence[pb.Member]) -> tuple[EtcdMember, ...]:
    return tuple(
        EtcdMember(
            member.id,
            member.name,
            tuple(member.peer_urls),
            member.is_learner,
            tuple(member.client_urls),
        )
        for member in members
    )
