"""Has one node send an object to another: directly under a grant, or else through this leader.

A transfer joins two relays of any purpose: the `archive` pieces that one node sends are those that
the other receives. The nodes' handlers do not know which way they travel.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, TypeAlias

from dray.clock import Clock
from dray.cluster.relay_messages import OpenRelay
from dray.cluster.transfers import BROKEN_PATH_KEY, TransferGrant, TransferReport, TransferRoute
from dray.errors import DrayError, PeerMisbehaved, Unavailable
from dray.model import NodeInfo
from dray.names import NodeId
from dray.scheduler.state.core.interfaces import Relay, RelayBroker, RelayOutput
from dray.scheduler.state.image_traffic import ImageTraffic

ROUTE_TIMEOUT_S: Final = 20.0  # beyond a node's timeouts for connecting
RETRY_DIRECT_AFTER_S: Final = 60.0  # until then, no transfer waits for a path that has failed
BROKEN_PATH_RETRY_AFTER_S: Final = 600.0  # of a path that connects, but does not carry the data
DETOUR_TTL_S: Final = 3_600.0  # a pair of nodes is reported for this long after its last transfer
DETOURS_MAX: Final = 10_000
_SECRET_BYTES: Final = 32

End: TypeAlias = tuple[NodeId, OpenRelay]
"""A node, and what it is asked to do."""
Read: TypeAlias = Callable[[], Awaitable[RelayOutput | None]]
"""Returns a node's next message; None: it has ended its relay without an error."""


def _ignore(_: int) -> None:
    """Drop progress that nobody watches."""


@dataclass(frozen=True, slots=True)
class Detour:
    """Why the data from one node to another last passed through the leader."""

    source: NodeId
    target: NodeId
    reason: str
    noted_s: float
    retry_at_s: float


@dataclass(frozen=True, slots=True)
class Transfer:
    """The open relays of both nodes. Pass their output to `carry`, whichever way the data takes."""

    source: Relay
    target: Relay
    is_direct: bool


class Transfers:
    """The transfers between nodes that this scheduler grants while it leads.

    Attributes:
        images: Those of images, and the pulls that it has asked for.
    """

    def __init__(
        self,
        relays: RelayBroker,
        find_info: Callable[[NodeId], NodeInfo | None],
        random_bytes: Callable[[int], bytes],
        clock: Clock,
    ) -> None:
        """Start without knowing any path; `find_info` returns a node's latest description."""
        self.images = ImageTraffic()
        self._relays = relays
        self._find_info = find_info
        self._random_bytes = random_bytes
        self._clock = clock
        self._detours: dict[tuple[NodeId, NodeId], Detour] = {}

    async def copy(
        self,
        source: End,
        target: End,
        subject: str,
        on_bytes: Callable[[int], None] = _ignore,
        *,
        silence_timeout_s: float | None = None,
    ) -> int:
        """Give the target's request the archive of the source's; return the bytes that it took.

        It returns when the target has succeeded, which it may without reading everything.

        Args:
            subject: Names the object in the grant: "image web:1".
            on_bytes: Gets the size of each part that the source has sent.
            silence_timeout_s: For each piece of the source, even an empty one.

        Raises:
            DrayError: The error of the node that failed first, or a node was lost.
        """
        counted_bytes = 0

        def count(size_bytes: int) -> None:
            nonlocal counted_bytes
            counted_bytes += size_bytes
            on_bytes(size_bytes)

        async with self.open(source, target, subject) as transfer:
            read = _make_reader(transfer.source, silence_timeout_s)
            pumping = pump(read, transfer.target, count, is_direct=transfer.is_direct)
            await carry(pumping, _wait_for_end(transfer.target))
            if (rest_bytes := transfer.target.copied_bytes - counted_bytes) > 0:
                on_bytes(rest_bytes)  # the result has overtaken the source's last report
            return transfer.target.copied_bytes

    async def splice(self, source: End, target: End, subject: str) -> None:
        """Connect two requests in both directions, until both have ended; see `copy`."""
        async with self.open(source, target, subject) as transfer:
            await splice(transfer)

    @contextlib.asynccontextmanager
    async def open(self, source: End, target: End, subject: str) -> AsyncIterator[Transfer]:
        """Open both relays, the target's first, and choose the route; the grant ends with them.

        Raises:
            DrayError: As `RelayBroker.open`.
        """
        pair = (source[0], target[0])
        grant = self._make_grant(*pair, subject)
        detour = self._detours.get(pair)
        if detour is not None and self._clock.monotonic_s() < detour.retry_at_s:
            grant = replace(grant, secret=b"")
        async with contextlib.AsyncExitStack() as stack:
            receiver, _ = await self._open_end(stack, target, grant)
            sender, problem = await self._open_end(stack, source, grant)
            is_direct = bool(grant.secret) and not problem
            if problem:
                reason = f"cannot connect to TCP port {grant.port} of {grant.address}: {problem}"
                self._note_detour(pair, reason, RETRY_DIRECT_AFTER_S)
            elif is_direct:
                self._detours.pop(pair, None)
            for relay in (receiver, sender) if grant.secret else ():
                await relay.send(TransferRoute(is_direct))
            try:
                yield Transfer(sender, receiver, is_direct)
            except DrayError as error:
                if is_direct and BROKEN_PATH_KEY in error.context:
                    self._note_detour(pair, error.message, BROKEN_PATH_RETRY_AFTER_S)
                raise

    def _make_grant(self, source: NodeId, target: NodeId, subject: str) -> TransferGrant:
        """Return a grant; it has no secret unless it is between two nodes that have connected."""
        sender, receiver = self._find_info(source), self._find_info(target)
        if source == target or sender is None or receiver is None:
            return TransferGrant(source, target, subject)
        address, port = receiver.advertise_address, receiver.gossip_port
        secret, names = self._random_bytes(_SECRET_BYTES), (sender.name, receiver.name)
        return TransferGrant(source, target, subject, secret, address, port, *names)

    def list_detours(self) -> Iterator[Detour]:
        """Yield the pairs of nodes whose latest transfer was relayed, within the last hour."""
        oldest_s = self._clock.monotonic_s() - DETOUR_TTL_S
        return (detour for detour in self._detours.values() if detour.noted_s > oldest_s)

    async def _open_end(
        self, stack: contextlib.AsyncExitStack, end: End, grant: TransferGrant
    ) -> tuple[Relay, str]:
        """Return a node's relay once it listens or has connected, or with why it cannot."""
        node_id, request = end[0], replace(end[1], transfer=grant)
        relay = await stack.enter_async_context(self._relays.open(node_id, request))
        if not grant.secret:
            return relay, ""
        report = await _make_reader(relay, ROUTE_TIMEOUT_S)()
        if not isinstance(report, TransferReport):
            raise PeerMisbehaved("a node has ignored the grant of a transfer")
        return relay, report.problem

    def _note_detour(self, pair: tuple[NodeId, NodeId], reason: str, retry_after_s: float) -> None:
        now_s = self._clock.monotonic_s()
        self._detours.pop(pair, None)
        self._detours[pair] = Detour(*pair, reason, now_s, now_s + retry_after_s)
        if len(self._detours) > DETOURS_MAX:
            del self._detours[next(iter(self._detours))]


async def pump(
    read: Read,
    destination: Relay,
    on_bytes: Callable[[int], None] = _ignore,
    *,
    is_direct: bool,
    write_timeout_s: float | None = None,
) -> None:
    """Follow one stream to its end, and relay it unless it travels directly.

    The stream ends with the sender's relay, or with its first message of another kind.

    Raises:
        DrayError: The sender has failed, so the destination never sees the stream's end.
    """
    while True:
        message = await read()
        if isinstance(message, TransferReport):
            on_bytes(message.sent_bytes)
            continue
        if is_direct:
            return
        try:
            async with asyncio.timeout(write_timeout_s):
                if not isinstance(message, bytes):
                    await destination.end_input()
                    return
                if message:  # an empty one only shows progress
                    await destination.send(message)
        except Unavailable:  # it has ended, and its result says why
            return
        except TimeoutError:
            raise Unavailable(f"a node has taken nothing for {write_timeout_s:g} s") from None
        on_bytes(len(message))


async def carry(
    pumping: Coroutine[Any, Any, None],
    result: Coroutine[Any, Any, object],
    *,
    waits_for_source: bool = False,
    finish_timeout_s: float | None = None,
) -> None:
    """Run a `pump` until the target has its result; raise the first error of either.

    Args:
        waits_for_source: Also wait for the pump's end, as the source's relay is used again.
        finish_timeout_s: For the result, from the end of the stream.
    """
    async with _run_tasks(pumping, result) as (sending, receiving):
        await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
        if receiving.done():
            receiving.result()
            if not waits_for_source:
                return
        await sending
        if not (await asyncio.wait({receiving}, timeout=finish_timeout_s))[0]:
            raise Unavailable(f"a node has not stored the data within {finish_timeout_s:g} s")
        receiving.result()


async def splice(transfer: Transfer) -> None:
    """Follow a transfer in both directions, until both nodes have ended or one has failed."""

    async def follow(sender: Relay, receiver: Relay) -> None:
        read = _make_reader(sender, None)
        await pump(read, receiver, is_direct=transfer.is_direct)
        while await read() is not None:  # the receiver has ended first
            continue

    ends = (transfer.source, transfer.target)
    async with _run_tasks(follow(*ends), follow(*reversed(ends))) as tasks:
        await asyncio.gather(*tasks)


@contextlib.asynccontextmanager
async def _run_tasks(*work: Coroutine[Any, Any, object]) -> AsyncIterator[list[asyncio.Task[Any]]]:
    tasks = list(map(partial(asyncio.create_task, name="transfer"), work))
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _make_reader(relay: Relay, timeout_s: float | None) -> Read:
    output = relay.output()

    async def read() -> RelayOutput | None:
        try:
            async with asyncio.timeout(timeout_s):
                message = await anext(output, None)
        except TimeoutError:
            raise Unavailable(f"a node has sent nothing for {timeout_s:g} s") from None
        if not isinstance(message, bytes | TransferReport | None):
            raise PeerMisbehaved("the node sent no archive")
        return message

    return read


async def _wait_for_end(relay: Relay) -> None:
    async for _ in relay.output():
        continue
