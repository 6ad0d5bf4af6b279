"""Records the metric history on the leader, copies it to every scheduler, and serves it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any, Final

from dray.addresses import parse_host_port
from dray.api.v1 import cluster_pb2
from dray.clock import sleep_in_step
from dray.convert import CHUNK_BYTES_MAX
from dray.daemon.failures import log_failure
from dray.errors import DrayError, FailedPrecondition, PeerMisbehaved, Unimplemented
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import (
    Application,
    Daemon,
    Feature,
    Handlers,
    LeadingDaemon,
    Loops,
)
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.history.core.blocks import ALL_MINUTES, BlockId
from dray.scheduler.features.history.core.grid import choose_grid
from dray.scheduler.features.history.core.recorder import Recorder
from dray.scheduler.features.history.core.requests import build_query, check_subject_exists
from dray.scheduler.features.history.core.retention import HISTORY_BYTES_MAX
from dray.scheduler.features.history.core.subjects import Subject
from dray.scheduler.features.history.files import HistoryFiles
from dray.scheduler.features.history.reading import read_history
from dray.scheduler.state.core.traffic import TrafficAggregator
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import Snapshot
from dray.utils.timeouts import cancel_and_wait

SAMPLE_INTERVAL_S: Final = 5.0  # as often as nodes measure
SAMPLE_INTERVAL_MAX_S: Final = 30.0
PAUSE_TO_STEP_TIME_RATIO: Final = 400  # a large cluster is sampled less often
COPY_RETRY_INTERVAL_S: Final = 20.0
COMPARE_INTERVAL_S: Final = 3_600.0  # replaces the blocks that were damaged, or not written
FORWARD_TIMEOUT_S: Final = 8.0  # clients wait for 10 s
_HOUR_MAX: Final = 10**9 - 1


class _Worker:
    """Runs one blocking call at a time, so that a disk that hangs takes only one thread."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()

    async def run[T](self, work: Callable[[], T]) -> T:
        await self._turn.acquire()
        future = asyncio.get_running_loop().run_in_executor(None, work)
        future.add_done_callback(lambda _: self._turn.release())
        return await asyncio.shield(future)


class HistoryService(Handlers):
    """The metric history of one scheduler."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        directory = app.environment.scratch_directory
        self._stored = None if directory is None else HistoryFiles(directory / "history")
        self._writes, self._reads = _Worker(), _Worker()  # queries never delay the recording
        self._recorder: Recorder | None = None
        self._recorded = asyncio.Event()
        self._write_problem = ""

    async def record(self, traffic: TrafficAggregator) -> None:
        """Sample what the leader knows and store each minute, until cancelled."""
        environment, clock, pause_s = self._environment, self._environment.clock, SAMPLE_INTERVAL_S
        self._recorder = recorder = Recorder()
        sampled_at_s = clock.monotonic_s()
        try:
            while True:
                await sleep_in_step(clock, pause_s)
                if (state := environment.leadership.leader_state()) is None:
                    continue
                elapsed_s, sampled_at_s = clock.monotonic_s() - sampled_at_s, clock.monotonic_s()
                sample = environment.mirror.snapshot, state, traffic.take_new_requests()
                block = await asyncio.to_thread(recorder.update, *sample, clock.unix_s(), elapsed_s)
                if block is None:
                    pause_s = PAUSE_TO_STEP_TIME_RATIO * (clock.monotonic_s() - sampled_at_s)
                    pause_s = min(max(SAMPLE_INTERVAL_S, pause_s), SAMPLE_INTERVAL_MAX_S)
                else:
                    await self._store(*block)
                    self._wake_followers()
        finally:
            self._recorder = None
            self._wake_followers()

    async def copy_from_peers(self) -> None:
        """Get what other schedulers have whenever they change, and follow the leader; forever."""
        mirror, clock = self._environment.mirror, self._environment.clock
        while True:
            peers, until_s = self._list_peers(), clock.monotonic_s() + COMPARE_INTERVAL_S
            copies = [asyncio.create_task(self._copy(*peer), name="history") for peer in peers]
            try:
                while self._list_peers() == peers and clock.monotonic_s() < until_s:
                    await mirror.sleep_until_next_poll(mirror.revision, clock, 1.0, 60.0)
            finally:
                await cancel_and_wait(*copies)

    def _list_peers(self) -> set[tuple[str, bool]]:
        """Return the other schedulers' addresses, and whether each leads."""
        environment = self._environment
        try:
            snapshot: Snapshot = environment.mirror.snapshot
        except DrayError:  # the store has not been read yet
            return set()
        leader_id = snapshot.leader.record.scheduler_id if snapshot.leader else None
        return {
            (record.address, scheduler_id == leader_id)
            for scheduler_id, record in snapshot.schedulers.items()
            if scheduler_id != environment.scheduler_id
        }

    async def _copy(self, address: str, is_leader: bool) -> None:
        while True:
            with (
                log_failure(self._environment.log, "history not copied", DrayError, OSError),
                contextlib.suppress(Unimplemented),  # its release keeps no history
            ):
                await self._receive_blocks(address, follow=is_leader)
                if not is_leader:
                    return
            await self._environment.clock.sleep(COPY_RETRY_INTERVAL_S)

    async def _receive_blocks(self, address: str, *, follow: bool) -> None:
        unwanted = await self._writes.run(self._files.list_unwanted_minutes)
        request = cluster_pb2.CopyMetricsRequest(
            hours=unwanted, minutes=unwanted.values(), follow=follow
        )
        call = self._app.peers.stream(parse_host_port(address), "CopyMetrics", request)
        data = bytearray()
        async with contextlib.aclosing(call):
            async for part in call:
                data += part.data
                is_valid = 0 <= part.hour <= _HOUR_MAX and 0 <= part.minutes <= ALL_MINUTES
                if not is_valid or len(data) > HISTORY_BYTES_MAX:
                    raise PeerMisbehaved(f"the scheduler at {address} sent invalid history")
                if part.minutes:
                    await self._store(BlockId(part.hour, part.minutes), bytes(data))
                    data.clear()

    async def _store(self, block_id: BlockId, data: bytes) -> None:
        now_hour = int(self._environment.clock.unix_s() // 3_600)
        try:
            await self._writes.run(partial(self._files.add_block, block_id, data, now_hour))
        except (DrayError, OSError) as error:
            if not self._write_problem:
                self._environment.log.warning("history not stored", error=str(error))
            self._write_problem = str(error)
        else:
            self._write_problem = ""

    def _wake_followers(self) -> None:
        recorded, self._recorded = self._recorded, asyncio.Event()
        recorded.set()

    @property
    def _files(self) -> HistoryFiles:
        if self._stored is None:
            raise FailedPrecondition("this scheduler has no directory for the history of metrics")
        return self._stored

    @Rpc("CopyMetrics", Right.ADMINISTER)
    async def _send_blocks(self, request: cluster_pb2.CopyMetricsRequest) -> AsyncIterator[Any]:
        unwanted = dict(zip(request.hours, request.minutes, strict=False))
        while True:
            recorded, is_recording = self._recorded, self._recorder is not None
            for block_id in reversed(await self._writes.run(self._files.list_blocks)):
                hour, minutes = block_id
                if not minutes & ~unwanted.get(hour, 0):
                    continue
                if data := await self._writes.run(partial(self._files.read_block, block_id)):
                    for start in range(0, len(data), CHUNK_BYTES_MAX):
                        end = start + CHUNK_BYTES_MAX
                        yield cluster_pb2.CopyMetricsResponse(
                            data=data[start:end], hour=hour, minutes=minutes * (end >= len(data))
                        )
                    unwanted[hour] = unwanted.get(hour, 0) | minutes
            if not (request.follow and is_recording):
                return
            await recorded.wait()

    @Rpc("GetMetrics", Right.READ, Routing.PREFER_LEADER, forward_timeout_s=FORWARD_TIMEOUT_S)
    async def _get_metrics(self, request: cluster_pb2.GetMetricsRequest) -> HandlerResult:
        state, recorder = self._states.current(), self._recorder
        now_s, snapshot = state.now_unix_s, state.snapshot
        grid = choose_grid(request.since_unix_s, request.until_unix_s, request.points_max, now_s)
        subject = Subject(request.project, request.service, request.route, request.node)
        query = build_query(snapshot, request.header.caller, subject, request.with_parts)
        read = partial(read_history, self._files, recorder, state, query, grid)
        response, warnings = await self._reads.run(read)
        if not response.total.series:
            check_subject_exists(snapshot, query.subject)
        if self._write_problem:
            warnings.append(f"new metrics are not being stored: {self._write_problem}")
        return HandlerResult(response, state, tuple(warnings))


def _list_loops(daemon: Daemon) -> Loops:
    return {"history copies": daemon.app.get(HistoryService).copy_from_peers}


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    traffic = daemon.streams.observations.traffic
    return {"history": partial(daemon.app.get(HistoryService).record, traffic)}


HISTORY: Final = Feature(
    handlers=(HistoryService,), loops=_list_loops, leader_loops=_list_leader_loops
)
