"""Changes who the servers of an etcd cluster are, one server at a time.

A new server is a learner first: it has no vote, so one that never starts costs no majority. etcd
itself refuses changes after which there would be none.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from dray.addresses import HostPort
from dray.errors import (
    AlreadyExists,
    DeadlineExceeded,
    DrayError,
    FailedPrecondition,
    NotFound,
    Unavailable,
)
from dray.log import get_logger
from dray.retry import Backoff
from dray.scheduler.store.etcd.calls import Effect, Endpoints, EtcdLimits, Method
from dray.scheduler.store.etcd.errors import UNHEALTHY
from dray.scheduler.store.etcdpb import etcd_pb2 as pb
from dray.tls import Tls

__all__ = ["EtcdMember", "EtcdMembers", "cluster_text", "list_members"]

_T = TypeVar("_T")

_LIST: Final[Method[pb.MemberListRequest, pb.MemberListResponse]] = Method(
    "/etcdserverpb.Cluster/MemberList", pb.MemberListResponse
)
_ADD: Final[Method[pb.MemberAddRequest, pb.MemberAddResponse]] = Method(
    "/etcdserverpb.Cluster/MemberAdd", pb.MemberAddResponse
)
_REMOVE: Final[Method[pb.MemberRemoveRequest, pb.MemberRemoveResponse]] = Method(
    "/etcdserverpb.Cluster/MemberRemove", pb.MemberRemoveResponse
)
_UPDATE: Final[Method[pb.MemberUpdateRequest, pb.MemberUpdateResponse]] = Method(
    "/etcdserverpb.Cluster/MemberUpdate", pb.MemberUpdateResponse
)
_PROMOTE: Final[Method[pb.MemberPromoteRequest, pb.MemberPromoteResponse]] = Method(
    "/etcdserverpb.Cluster/MemberPromote", pb.MemberPromoteResponse
)

# A change is refused until all servers have been connected for 5 s, so a call outlasts that.
LIMITS: Final = EtcdLimits(
    call_s=15.0, again_s=5.0, away_s=5.0, pause=Backoff(first_s=0.25, max_s=1.0)
)
LOOK_AGAIN_S: Final = 0.5

# What etcd says; its texts are a part of its API.
_URL_TAKEN: Final = "Peer URLs already exists"
_TOO_MANY_LEARNERS: Final = "too many learner members"
_TOO_FEW_STARTED: Final = "not enough started members"
_IS_BEHIND: Final = "in sync with leader"

_BRING_BACK: Final = (
    "some members are offline: start them first, or remove those that no longer exist"
)


@dataclass(frozen=True, slots=True)
class EtcdMember:
    """A server of the cluster, as etcd has it.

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


def cluster_text(members: Sequence[EtcdMember], peer_url: str, name: str) -> str:
    """Return what etcd's `initial-cluster` must say for the member that has a peer URL.

    Args:
        members: All members: etcd refuses to start with one too few or too many.
        peer_url: The one that will start.
        name: Its name.
    """
    return ",".join(
        f"{name if peer_url in member.peer_urls else _shown(member)}={url}"
        for member in members
        for url in member.peer_urls
    )


async def list_members(endpoints: Endpoints) -> tuple[EtcdMember, ...]:
    """Return all members, over connections that somebody else keeps."""
    request = pb.MemberListRequest(linearizable=True)
    return _members((await endpoints.unary(_LIST, request, Effect.NONE)).members)


class EtcdMembers:
    """The list of servers of one etcd cluster."""

    def __init__(
        self, addresses: Sequence[HostPort], tls: Tls | None, *, limits: EtcdLimits = LIMITS
    ) -> None:
        """Make a client; nothing is sent before the first call. Needs a running event loop.

        Args:
            addresses: Of servers that run; one will do.
            tls: Certificates, or None for plain text on this machine.
            limits: How long to wait.
        """
        self._endpoints = Endpoints(
            addresses,
            tls,
            insecure=False,
            rng=random.Random(),
            limits=limits,
            log=get_logger("store"),
        )

    async def close(self) -> None:
        """End every connection."""
        await self._endpoints.close()

    async def list(self) -> tuple[EtcdMember, ...]:
        """Return all members."""
        return await list_members(self._endpoints)

    async def join(self, name: str, peer_url: str, *, has_data: bool, wait_s: float) -> str:
        """Add a server as a learner, unless it is a member; return its `initial-cluster`.

        Args:
            name: Its name.
            peer_url: Where the others will find it.
            has_data: It has etcd's data of this cluster. One that has lost them comes as a new
                member: etcd forbids that a member forgets what it has voted for.
            wait_s: How long to wait for another server that is joining.

        Raises:
            AlreadyExists: Another server has the name.
            FailedPrecondition: Servers are away, another one is still joining, or the data are not
                of this cluster.
        """
        members = await self.list()
        known = _at(members, peer_url)
        other = next((each for each in members if each.name == name and each is not known), None)
        if other is not None:
            raise AlreadyExists(
                f"etcd has another server named {name}, at {', '.join(other.peer_urls)}",
                hint="give this machine another name, or take that one out first",
            )
        if known is None and has_data:
            raise FailedPrecondition(
                f"{name} has data of an etcd that it does not belong to",
                hint="remove the data from its disk, and let it join again",
            )
        if known is not None and known.name and not has_data:
            await self._remove(known)
            known = None
        if known is None:
            members = await self._add(peer_url, wait_s)
        return cluster_text(members, peer_url, name)

    async def _add(self, peer_url: str, wait_s: float) -> tuple[EtcdMember, ...]:
        request = pb.MemberAddRequest(peer_urls=[peer_url], is_learner=True)

        async def add() -> tuple[EtcdMember, ...]:
            try:
                answer = await self._endpoints.unary(_ADD, request, Effect.SAME_TWICE)
            except FailedPrecondition as error:
                if _URL_TAKEN in error.message:  # the answer to an earlier attempt was lost
                    return await self.list()
                raise
            return _members(answer.members)

        try:
            return await _until(add, _TOO_MANY_LEARNERS, wait_s)
        except Unavailable as error:
            raise _away(error, "a member can only join while all others are running") from error
        except DeadlineExceeded as error:
            learners = ", ".join(_shown(each) for each in await self.list() if each.is_learner)
            raise FailedPrecondition(
                f"another member is joining etcd and has not started: {learners}",
                hint="only one can join at a time: start that one, or remove it",
            ) from error

    async def promote(self, peer_url: str, *, wait_s: float) -> None:
        """Give a server its vote, as soon as it has caught up. One that has it keeps it.

        Raises:
            NotFound: It is no member.
            DeadlineExceeded: It has not caught up in time.
        """

        async def promote() -> None:
            member = _at(await self.list(), peer_url)
            if member is None:
                raise NotFound(f"etcd has no server at {peer_url}", hint="let it join first")
            if member.is_learner:
                request = pb.MemberPromoteRequest(id=member.member_id)
                await self._endpoints.unary(_PROMOTE, request, Effect.SAME_TWICE)

        try:
            await _until(promote, _IS_BEHIND, wait_s)
        except DeadlineExceeded as error:
            raise DeadlineExceeded(
                f"the etcd at {peer_url} has not caught up with the others within {wait_s:.0f} s",
                hint="check in its log whether it is running and can reach them",
            ) from error

    async def remove(self, name: str, peer_url: str = "") -> bool:
        """Remove a server for good; return whether there was one.

        Args:
            name: Its name.
            peer_url: Where it is; finds also one that has never started and so has no name.

        Raises:
            FailedPrecondition: Too few servers would be left to decide anything.
        """
        members = await self.list()
        named = next((each for each in members if name and each.name == name), None)
        member = named or _at(members, peer_url)
        if member is None:
            return False
        if len(members) == 1:
            raise FailedPrecondition(f"{name} is the only member of etcd: all data would be lost")
        await self._remove(member)
        return True

    async def _remove(self, member: EtcdMember) -> None:
        request = pb.MemberRemoveRequest(id=member.member_id)
        refused = f"without {_shown(member)}, etcd would lose its majority"
        try:
            await self._endpoints.unary(_REMOVE, request, Effect.SAME_TWICE)
        except NotFound:  # the answer to an earlier attempt was lost
            return
        except Unavailable as error:
            raise _away(error, refused) from error
        except FailedPrecondition as error:
            if _TOO_FEW_STARTED in error.message:
                raise FailedPrecondition(refused, hint=_BRING_BACK) from error
            raise

    async def move(self, name: str, peer_url: str) -> bool:
        """Tell the other servers where one is from now on; return whether that is news.

        Raises:
            NotFound: There is none of that name.
        """
        member = next((each for each in await self.list() if each.name == name), None)
        if member is None:
            raise NotFound(f"etcd has no server named {name}", hint="let it join")
        if member.peer_urls == (peer_url,):
            return False
        request = pb.MemberUpdateRequest(id=member.member_id, peer_urls=[peer_url])
        await self._endpoints.unary(_UPDATE, request, Effect.SAME_TWICE)
        return True


async def _until(attempt: Callable[[], Awaitable[_T]], passing: str, wait_s: float) -> _T:
    """Repeat an attempt while etcd refuses it for a reason that passes.

    Raises:
        DeadlineExceeded: It has not passed in time.
    """
    clock = asyncio.get_running_loop().time
    deadline_s = clock() + wait_s
    while True:
        try:
            return await attempt()
        except FailedPrecondition as error:
            if passing not in error.message:
                raise
            if clock() >= deadline_s:
                raise DeadlineExceeded(error.message) from error
        await asyncio.sleep(LOOK_AGAIN_S)


def _away(error: Unavailable, refused: str) -> DrayError:
    """Return the error for a change that etcd refuses while servers are away."""
    if UNHEALTHY not in error.message:
        return error
    return FailedPrecondition(refused, hint=_BRING_BACK)


def _at(members: Sequence[EtcdMember], peer_url: str) -> EtcdMember | None:
    return next((member for member in members if peer_url in member.peer_urls), None)


def _shown(member: EtcdMember) -> str:
    """Return the name of a member; one that never started has none."""
    return member.name or f"member-{member.member_id:x}"


def _members(members: Sequence[pb.Member]) -> tuple[EtcdMember, ...]:
    return tuple(
        EtcdMember(
            each.id, each.name, tuple(each.peer_urls), each.is_learner, tuple(each.client_urls)
        )
        for each in members
    )
