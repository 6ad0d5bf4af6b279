"""Copies images and bundles between nodes along a `CopyTree`, and replaces sources that fail."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from dray.clock import Clock
from dray.cluster.relay_messages import OpenRelay
from dray.cluster.transfers import BROKEN_PATH_KEY, TransferReport
from dray.errors import (
    DrayError,
    InvalidRequest,
    NotFound,
    PeerMisbehaved,
    Unavailable,
)
from dray.names import NodeId
from dray.scheduler.nodes.core.copy_tree import CopyTree, RunningCopy
from dray.scheduler.state.core.interfaces import Relay, RelayBroker, RelayOutput
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.state.transfers import End, Transfers, carry, pump

RELAYED_COPIES_MAX: Final = 4  # at a time, of those whose bytes pass through the leader
READ_TIMEOUT_S: Final = 300.0  # an engine packs a whole image before it sends the first byte
STALL_TIMEOUT_S: Final = 60.0  # once bytes flow
FINISH_TIMEOUT_S: Final = 1_800.0  # for the target to unpack what it has received
FAILURES_MAX: Final = 4  # for one target; sources that lack the object do not count
POLL_INTERVAL_S: Final = 1.0  # for copies that have become slow
IDLE_TREES_MAX: Final = 256

LEADER: Final = NodeId("")
"""The source of a `LocalSource`."""
LocalSource: TypeAlias = Callable[[], AsyncGenerator[bytes]]
"""Yields an object that this scheduler has itself."""


@dataclass(frozen=True, slots=True)
class CopyOrder:
    """A copy to one node. The caller decides which sources that node may get the object from.

    Attributes:
        subject: Names the object; copies of the same subject form one tree.
        sources: Nodes that may have it, each with a request that makes it send the object.
        from_holders: Such requests for any node that has confirmed the same subject.
        is_partial: The sources omit what the target is thought to have. Its refusal of an archive
            is then final, so that the caller can ask for all of it.
        on_progress: Gets the bytes that the present source has sent.
    """

    subject: str
    target: End
    sources: Sequence[tuple[NodeId, OpenRelay | LocalSource]]
    from_holders: Sequence[OpenRelay] = ()
    is_partial: bool = False
    on_progress: Callable[[int], None] | None = None


@dataclass(frozen=True, slots=True)
class CopyResult:
    """A copy that its target has confirmed; without bytes if it had the object."""

    source: NodeId
    copied_bytes: int


@dataclass(slots=True)
class _Spread:
    tree: CopyTree = field(default_factory=CopyTree)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    order_count: int = 0


@dataclass(slots=True)
class _Attempts:
    """What is left to try for one order."""

    order: CopyOrder
    tree: CopyTree
    requests: dict[NodeId, list[OpenRelay | LocalSource]] = field(default_factory=dict)
    failures: list[DrayError] = field(default_factory=list)
    _seen_holders: set[NodeId] = field(default_factory=set)
    _source_error: DrayError | None = None

    def list_candidates(self) -> Iterator[NodeId]:
        for node in self.tree.holders:
            if node not in self._seen_holders and not self.requests.get(node):
                self.requests[node] = [*self.order.from_holders]
            self._seen_holders.add(node)
        yield from (node for node, requests in self.requests.items() if requests)

    @contextlib.contextmanager
    def blame_source(self, kind: type[DrayError] = DrayError) -> Iterator[None]:
        try:
            yield
        except kind as error:
            self._source_error = error
            raise

    def can_retry_after(self, error: DrayError) -> bool:
        """Return whether an error may be due to the source, or to the path from it."""
        return (
            error is self._source_error
            or BROKEN_PATH_KEY in error.context
            or isinstance(error, PeerMisbehaved)
            or (isinstance(error, InvalidRequest) and not self.order.is_partial)
        )

    def record_failure(self, source: NodeId, error: DrayError) -> None:
        requests = self.requests[source]
        if isinstance(error, NotFound):
            del requests[0]
            if not requests:
                self.tree.holders.pop(source, None)
                self._seen_holders.discard(source)
        else:
            self.failures.append(error)
            if BROKEN_PATH_KEY not in error.context:  # or else the leader relays the next attempt
                requests.clear()
        self.tree.abandon(self.order.target[0], blames_source=not requests)


class NodeCopier:
    """The copies that one part of the leader orders."""

    def __init__(
        self,
        transfers: Transfers,
        relays: RelayBroker,
        list_zones: Callable[[], Mapping[NodeId, str]],
        clock: Clock,
    ) -> None:
        """Start without knowing who has what."""
        self._transfers = transfers
        self._relays = relays
        self._list_zones = list_zones
        self._clock = clock
        self._spreads: dict[str, _Spread] = {}  # by subject, the least recently used first
        self._relay_slots = asyncio.Semaphore(RELAYED_COPIES_MAX)

    def add_holder(self, subject: str, node_id: NodeId) -> None:
        """Record that a node has confirmed an object which it got in another way."""
        self._find_spread(subject).tree.add_holder(node_id)

    async def copy(self, order: CopyOrder) -> CopyResult:
        """Wait for a source, and return when the target has confirmed the object.

        Raises:
            NotFound: No source has it.
            DrayError: The target has failed, or the last source that may have it.
        """
        spread, zones = self._find_spread(order.subject), self._list_zones()
        attempts = _Attempts(order, spread.tree)
        for node_id, request in order.sources:
            attempts.requests.setdefault(node_id, []).append(request)
        spread.order_count += 1
        try:
            while len(attempts.failures) < FAILURES_MAX:
                if (source := await self._wait_for_source(spread, attempts, zones)) is None:
                    break
                spread.tree.begin(order.target[0], source, zones, self._clock.monotonic_s())
                try:
                    if (copied_bytes := await self._attempt(attempts, source)) is not None:
                        return CopyResult(source, copied_bytes)
                finally:
                    spread.changed.set()
                    spread.changed = asyncio.Event()
        finally:
            spread.order_count -= 1
        raise attempts.failures[-1] if attempts.failures else NotFound("no other node has it")

    def _find_spread(self, subject: str) -> _Spread:
        spread = self._spreads.pop(subject, None) or _Spread()
        idle = [name for name, other in self._spreads.items() if not other.order_count]
        for name in idle[:-IDLE_TREES_MAX]:
            del self._spreads[name]
        self._spreads[subject] = spread
        return spread

    async def _wait_for_source(
        self, spread: _Spread, attempts: _Attempts, zones: Mapping[NodeId, str]
    ) -> NodeId | None:
        tree, order = spread.tree, attempts.order
        target, uses_holders = order.target[0], bool(order.from_holders)
        while True:
            source = tree.choose_source(
                target,
                attempts.list_candidates(),
                zones,
                self._clock.monotonic_s(),
                waits_for_holders=uses_holders,
            )
            traffic = self._transfers.images
            if source is not None and not traffic.may_export(source, order.subject):
                changed = traffic.export_ended
            elif source is not None or not tree.running:
                return source
            elif not uses_holders and not any(attempts.requests.values()):
                return None
            else:
                changed = spread.changed
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await changed.wait()

    async def _attempt(self, attempts: _Attempts, source: NodeId) -> int | None:
        """Run the copy that has begun in the tree; return its size, or None to try another."""
        tree, target = attempts.tree, attempts.order.target[0]
        progress = tree.running[target]

        def is_slow() -> bool:
            return progress.moved_bytes > 0 and progress.is_slow(self._clock.monotonic_s())

        try:
            with self._transfers.images.track_export(source, attempts.order.subject, is_slow):
                copied_bytes = await self._transfer(attempts, attempts.requests[source][0])
        except BaseException as error:
            if not (isinstance(error, DrayError) and attempts.can_retry_after(error)):
                tree.abandon(target)
                raise
            attempts.record_failure(source, error)
            return None
        tree.complete(target)
        return copied_bytes

    async def _transfer(self, attempts: _Attempts, request: OpenRelay | LocalSource) -> int:
        order = attempts.order
        progress = attempts.tree.running[order.target[0]]

        def count(size_bytes: int) -> None:
            progress.record_progress(size_bytes, self._clock.monotonic_s())
            if order.on_progress is not None:
                order.on_progress(progress.moved_bytes)

        async def read() -> RelayOutput | None:
            with attempts.blame_source():
                return await _read_source(output, progress, is_direct=is_direct)

        async def send() -> None:
            async with contextlib.nullcontext() if is_direct else self._relay_slots:
                pumping = pump(
                    read, target, count, is_direct=is_direct, write_timeout_s=READ_TIMEOUT_S
                )
                await carry(self._raise_when_replaceable(attempts), pumping)

        output: AsyncIterator[RelayOutput]
        async with contextlib.AsyncExitStack() as stack:
            if isinstance(request, OpenRelay):
                opening = self._transfers.open(
                    (progress.source, request), order.target, order.subject
                )
                with attempts.blame_source(Unavailable):  # it may also be the target
                    transfer = await stack.enter_async_context(opening)
                target, output = transfer.target, transfer.source.output()
                is_direct = transfer.is_direct
            else:
                target = await stack.enter_async_context(self._relays.open(*order.target))
                output = await stack.enter_async_context(contextlib.aclosing(request()))
                is_direct = False
            await carry(send(), _wait_for_end(target), finish_timeout_s=FINISH_TIMEOUT_S)
            return target.copied_bytes

    async def _raise_when_replaceable(self, attempts: _Attempts) -> None:
        """Give a slow source up, but only the first: the next starts again, perhaps no faster."""
        while attempts.failures or not attempts.tree.has_replacement(
            attempts.order.target[0], attempts.list_candidates(), self._clock.monotonic_s()
        ):
            await self._clock.sleep(POLL_INTERVAL_S)
        with attempts.blame_source():
            raise Unavailable("a node sent too slowly")


def create_copier(environment: SchedulerEnvironment) -> NodeCopier:
    """Return a copier that takes the zones from the nodes' labels."""

    def list_zones() -> dict[NodeId, str]:
        return {node_id: node.zone for node_id, node in environment.mirror.snapshot.nodes.items()}

    return NodeCopier(environment.transfers, environment.relays, list_zones, environment.clock)


async def _read_source(
    output: AsyncIterator[RelayOutput], progress: RunningCopy, *, is_direct: bool
) -> RelayOutput | None:
    # A direct connection has its own timeouts, and buffers what a slow link needs minutes for.
    timeout_s = STALL_TIMEOUT_S if progress.moved_bytes and not is_direct else READ_TIMEOUT_S
    try:
        async with asyncio.timeout(timeout_s):
            message = await anext(output, None)
    except TimeoutError:
        raise Unavailable(f"a node sent nothing for {timeout_s:g} s") from None
    except DrayError as error:
        if not progress.moved_bytes:
            raise
        text = f"the copy was interrupted: {error.message}"
        raise Unavailable(text, context=error.context) from error
    if not isinstance(message, bytes | TransferReport | None):
        raise PeerMisbehaved("the node sent no archive")
    return message


async def _wait_for_end(relay: Relay) -> None:
    async for _ in relay.output():
        continue
