"""A task waits for the write leases of its volumes, and the fence's signals are no crashes."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Collection, Mapping
from pathlib import Path

import pytest

from dray.model import (
    AttemptState,
    Mount,
    MountKind,
    ProjectParts,
    RestartCondition,
    RestartPolicy,
    VolumeSpec,
)
from dray.node.runtime.interface import RefusalKind, Refused
from tests.support.clusters.node_agent import IMAGE, Rig, a_task, an_entry
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

ENTRY = an_entry(
    restart=RestartPolicy(RestartCondition.NONE),
    mounts=(Mount(MountKind.VOLUME, "data", "/data"),),
    stop_signal="SIGINT",
)
PARTS = ProjectParts(
    "shop", volumes=(VolumeSpec(key="data", name="shop_data"),), creatable_volumes=("shop_data",)
)
WAIT_REASON = "waits for the write lease of volume shop_data: its witnesses do not respond"


class FakeFence:
    """A fence that the test controls."""

    def __init__(self) -> None:
        self.expiring: set[str] = set()
        self.stopped: set[str] = set()
        self.signals: Mapping[str, int] = {}

    async def find_expiring(self, volumes: Collection[str]) -> str:
        """Return the first volume that is expiring."""
        return next((name for name in volumes if name in self.expiring), "")

    def has_stopped(self, container_id: str) -> bool:
        """Return whether the container was stopped."""
        return container_id in self.stopped

    def forget_stop(self, container_id: str) -> None:
        """Forget that the container was stopped."""
        self.stopped.discard(container_id)

    def set_stop_signals(self, signals: Mapping[str, int]) -> None:
        """Record the signals."""
        self.signals = signals


@pytest.fixture
def engine() -> FakeEngine:
    """Return the node's engine."""
    return FakeEngine(time.monotonic, images=[IMAGE])


@pytest.fixture
def rig(tmp_path: Path, engine: FakeEngine) -> Rig:
    """Return a node with a fake fence."""
    rig = Rig(tmp_path / "node", lambda: FakeRuntime(engine))
    rig.fence = FakeFence()
    return rig


@pytest.mark.parametrize("state", [AttemptState.PENDING, AttemptState.STARTING])
async def test_a_task_waits_for_its_lease(rig: Rig, state: AttemptState) -> None:
    """Also if the lease is lost while the container is created; it stays the first attempt."""

    async def lose_lease_once() -> None:
        if not rig.report().reason:
            rig.fence.expiring = {"shop_data"}

    if state is AttemptState.PENDING:
        rig.fence.expiring = {"shop_data"}
    else:
        rig.wait_for_dns = lose_lease_once
    async with rig.daemon():
        await rig.assign(a_task(), entries=(ENTRY,), parts=PARTS)
        report = await rig.reason()
        assert (report.state, report.reason) == (state, WAIT_REASON)
        rig.fence.expiring = set()
        report = await rig.reached(AttemptState.RUNNING)
        assert (report.attempt, report.restarts, report.reason) == (1, 0, "")
        assert rig.fence.signals == {report.container_id: 2}


async def test_a_fenced_container_is_restarted(rig: Rig, engine: FakeEngine) -> None:
    """Whatever its policy and exit code, also if no daemon saw it; its own exit is final."""

    def stop(container_id: str) -> None:
        rig.fence.stopped.add(container_id)
        engine.end(container_id, 0)

    async with rig.daemon():
        await rig.assign(a_task(), entries=(ENTRY,), parts=PARTS)
        stop((await rig.reached(AttemptState.RUNNING)).container_id)
        assert "write lease" in (await rig.reached(AttemptState.FAILED)).reason
        report = await rig.reached(AttemptState.RUNNING, attempt=2)
        await rig.agent.tasks.flush()
    stop(report.container_id)
    async with rig.daemon():
        report = await rig.reached(AttemptState.RUNNING, attempt=3)
        assert (report.restarts, report.restarts_total) == (0, 2)
        engine.end(report.container_id, 0)
        assert not (await rig.reached(AttemptState.COMPLETED, attempt=3)).next_attempt_unix_s


async def test_the_fence_mark_of_one_run_does_not_apply_to_the_next(rig, engine):
    """The container's own exit would otherwise count as an interruption, and restart it."""
    async with rig.daemon():
        entry = dataclasses.replace(ENTRY, keeps_container=True)
        await rig.assign(a_task(), entries=(entry,), parts=PARTS)
        container_id = (await rig.reached(AttemptState.RUNNING)).container_id
        rig.fence.stopped.add(container_id)
        engine.end(container_id, 0)
        assert (await rig.reached(AttemptState.RUNNING, attempt=2)).container_id == container_id
        engine.end(container_id, 0)
        assert not (await rig.reached(AttemptState.COMPLETED, attempt=2)).next_attempt_unix_s


async def test_a_start_killed_by_the_fence_is_retried_and_not_counted_as_a_restart(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Docker's error would otherwise reject the task."""
    start = FakeRuntime.start

    async def kill_first_start(runtime: FakeRuntime, container_id: str, **options):
        if rig.fence.stopped:
            return await start(runtime, container_id, **options)
        rig.fence.stopped.add(container_id)
        return Refused(RefusalKind.OTHER, "the container's process was killed")

    monkeypatch.setattr(FakeRuntime, "start", kill_first_start)
    async with rig.daemon():
        await rig.assign(a_task(), entries=(ENTRY,), parts=PARTS)
        assert (await rig.reached(AttemptState.RUNNING, attempt=2)).restarts == 0
