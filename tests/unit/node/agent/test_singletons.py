"""A singleton runs only under the leader's lease, and its guard knows the expiry."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from dray.clock import SystemClock
from dray.cluster.crash_loops import describe_interruption, restart_count
from dray.cluster.node_messages import GRANT_S, Grant, GrantClaim, GrantReply, GrantRequest
from dray.model import AttemptState, RestartCondition, RestartPolicy, SlotKey
from dray.node.agent.core.leases import LeaseTable
from dray.node.guard.guard import Guard, GuardedTask
from dray.node.guard.process import (
    DEADLINES_FILE_NAME,
    SIGKILL_NUMBER,
    STOP_GRACE_S,
    find_due_signals,
    signal_container,
)
from tests.support.clusters.node_agent import IMAGE, Rig, a_task, an_entry, task_id
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

S = AttemptState
SLOT = SlotKey("shop", "web", 1)
ONE = an_entry(singleton=True, restart=RestartPolicy(RestartCondition.NONE))


class SeenGuard:
    """Remembers what it was told last."""

    def __init__(self) -> None:
        self.told: tuple[GuardedTask, ...] = ()

    def read(self) -> tuple[GuardedTask, ...]:
        """Return it."""
        return self.told

    def write(self, tasks: Iterable[GuardedTask]) -> None:
        """Replace it."""
        self.told = tuple(tasks)


@pytest.fixture
def guard() -> SeenGuard:
    """Return the guard of the machine."""
    return SeenGuard()


@pytest.fixture
def engine() -> FakeEngine:
    """Return the engine of the machine."""
    return FakeEngine(time.monotonic, images=[IMAGE])


@pytest.fixture
def rig(tmp_path: Path, guard: SeenGuard, engine: FakeEngine) -> Rig:
    """Return a machine."""
    rig = Rig(tmp_path / "node", lambda: FakeRuntime(engine))
    rig.guard = guard
    return rig


async def granted(rig: Rig) -> GrantRequest:
    """Grant everything that the node asks for at once on a new stream; return its request."""
    singletons = rig.agent.singletons
    singletons.force_lease_request()
    request = await singletons.wait_for_next_request()
    grants = tuple(Grant(claim.task_id) for claim in request.claims)
    singletons.apply_lease_reply(GrantReply(request.sequence, grants))
    return request


async def test_a_singleton_starts_only_with_a_lease(rig: Rig, guard: SeenGuard) -> None:
    """Not before; the guard knows its container, and its slot is free when it has ended."""
    async with rig.daemon():
        await rig.assign(a_task(), entries=(ONE,))
        assert "the leader" in (await rig.reason()).reason
        assert (await granted(rig)).claims == (GrantClaim(task_id(1), SLOT),)
        report = await rig.reached(S.RUNNING)
        (known,) = guard.told
        assert known.container_id == report.container_id
        assert known.expires_at_s > time.clock_gettime(time.CLOCK_BOOTTIME)
        assert (await granted(rig)).claims == (GrantClaim(task_id(1), SLOT, is_held=True),)
        await rig.assign(a_task(stop=True), entries=(ONE,))
        await rig.reached(S.STOPPED)
        assert await granted(rig) == GrantRequest(3, is_complete=True)


async def test_an_overdue_lease_can_be_extended_but_an_expired_one_cannot(rig, monkeypatch):
    """A response after the stop signal may come when the slot has another task."""
    async with rig.daemon() as agent:
        await rig.assign(a_task(), entries=(ONE,))
        await rig.reason()
        await granted(rig)
        await rig.reached(S.RUNNING)
        singletons, now_s = agent.singletons, time.clock_gettime(time.CLOCK_BOOTTIME)
        monkeypatch.setattr(SystemClock, "boottime_s", lambda _: now_s)
        now_s += 3
        claims = await singletons.wait_for_overdue_claims()
        assert claims == [GrantClaim(task_id(1), SLOT, is_held=True)]
        singletons.extend_leases([task_id(1), task_id(2)], now_s + GRANT_S)
        now_s += GRANT_S - STOP_GRACE_S - 1
        assert not singletons.has_lease_expired(task_id(1))
        now_s += 1.5
        singletons.extend_leases([task_id(1)], now_s + GRANT_S)
        assert singletons.has_lease_expired(task_id(1))


@pytest.mark.parametrize("has_leader", [True, False])
async def test_an_exiting_daemon_renews_its_leases_if_the_leader_responds(
    rig, guard, monkeypatch, has_leader
):
    """The guard knows it by then. Without a response the daemon exits all the same."""
    timeout_s = 60.0 if has_leader else 0.0
    monkeypatch.setattr("dray.node.agent.singletons.LAST_RENEWAL_TIMEOUT_S", timeout_s)
    async with rig.daemon():
        await rig.assign(a_task(), entries=(ONE,))
        await rig.reason()
        await granted(rig)
        await rig.reached(S.RUNNING)
        exit_s = time.clock_gettime(time.CLOCK_BOOTTIME)
        leader = [granted(rig)] if has_leader else []
        await asyncio.gather(rig.agent.singletons.renew_before_exit(), *leader)
        assert (guard.told[0].expires_at_s >= exit_s + GRANT_S) is has_leader


async def test_a_singleton_stopped_by_its_guard_restarts_with_a_new_lease(
    rig: Rig, guard: SeenGuard, engine: FakeEngine
) -> None:
    """Whatever its restart policy: it did not end by itself. It waits for a new grant."""
    async with rig.daemon():
        await rig.assign(a_task(), entries=(ONE,))
        await rig.reason()
        await granted(rig)
        report = await rig.reached(S.RUNNING)
    engine.end(report.container_id, 0)
    (known,) = guard.told
    guard.told = (GuardedTask(known.task_id, SLOT, 1.0, known.container_id, known.stop_signal),)
    async with rig.daemon():
        await rig.assign(a_task(), entries=(ONE,))
        await rig.reached(S.PENDING, attempt=2)
        assert (await granted(rig)).claims == (GrantClaim(task_id(1), SLOT),)
        report = await rig.reached(S.RUNNING, attempt=2)
        assert (report.restarts, restart_count(report)) == (0, 1)
        assert "its singleton lease expired" in describe_interruption(report)


async def test_a_lease_that_expired_during_daemon_downtime_gets_a_deadline_of_now(
    rig: Rig, guard: SeenGuard
) -> None:
    """The guard's process takes no notice of what was over long ago: it is told that it is now."""
    async with rig.daemon():
        await rig.assign(a_task(), entries=(ONE,))
        await rig.reason()
        await granted(rig)
        await rig.reached(S.RUNNING)
    (known,) = guard.told
    guard.told = (replace(known, expires_at_s=1.0),)
    begun_s = time.clock_gettime(time.CLOCK_BOOTTIME)
    async with rig.daemon():
        await rig.reached(S.RUNNING)
        (known,) = guard.told
        assert begun_s <= known.expires_at_s <= time.clock_gettime(time.CLOCK_BOOTTIME)


def test_non_utf8_process_names_are_tolerated() -> None:
    """Also one that is no text, as a long name that the kernel has cut off."""
    name = Path("/proc/self/comm")
    before = name.read_bytes()
    name.write_bytes(b"\xc3")
    try:
        assert signal_container(Path("/proc/self/cgroup").read_text(), 0)  # signal 0 does nothing
    finally:
        name.write_bytes(before)


def test_a_lease_expiry_counts_from_the_request_time_not_the_reply() -> None:
    """A late reply makes it no longer, an unknown one changes nothing, a refusal takes nothing."""
    grants = LeaseTable()
    grants.add_claim(task_id(1), SLOT)
    first, second = (grants.build_request(at_s, is_complete=True) for at_s in (100.0, 101.0))
    for request in (second, first, second):
        grants.apply_reply(GrantReply(request.sequence, (Grant(task_id(1)), Grant(task_id(2)))))
        assert grants.claims[task_id(1)].expires_at_s == 101.0 + GRANT_S
    third = grants.build_request(102.0, is_complete=True)
    grants.apply_reply(GrantReply(third.sequence, (Grant(task_id(1), wait_s=5.0),)))
    claim = grants.claims[task_id(1)]
    assert (claim.expires_at_s, claim.other_lease_expires_at_s) == (101.0 + GRANT_S, 107.0)


def test_a_container_gets_its_stop_signal_before_lease_expiry_and_sigkill_at_it() -> None:
    """It gets its own stop signal first; a new grant in between starts that over."""
    told: set[str] = set()

    def due(now_s: float, until_s: float = 100.0) -> dict[str, int]:
        return find_due_signals({"c": (until_s, 15)}, told, now_s)[0]

    assert due(100.0 - STOP_GRACE_S - 0.1) == {}
    assert due(100.0 - STOP_GRACE_S) == {"c": 15}
    assert due(99.9) == {}
    assert due(99.9, until_s=110.0) == {}
    assert due(110.0 - STOP_GRACE_S, until_s=110.0) == {"c": 15}
    assert due(110.0, until_s=110.0) == due(500.0, until_s=110.0) == {"c": SIGKILL_NUMBER}


@pytest.mark.parametrize("text", ["", "\0\0", "[]", '{"boot_id": "another", "tasks": []}'])
def test_guard_state_of_an_earlier_boot_is_ignored(text: str, tmp_path: Path) -> None:
    """After a power cut it may be anything; no container of it runs."""
    (tmp_path / DEADLINES_FILE_NAME).write_text(text)
    assert Guard(tmp_path).read() == ()
