"""A container is stopped after its endpoint is withdrawn and its connections have drained."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from unittest.mock import Mock

import pytest

from dray.clock import ManualClock
from dray.errors import Unavailable
from dray.model import AttemptState, MemberService, ProjectParts, ServiceKey
from dray.node.agent.core.container_request import AttemptSpec, build_container_request
from dray.node.agent.core.stop_gate import StopCause
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import ContainerStopped, TaskEvent
from dray.node.agent.logs.sources import LogReaderCounts
from dray.node.agent.null_adapters import SingleDockerNetwork
from dray.node.agent.tasks.contents import ContentFileStore
from dray.node.agent.tasks.damaged_containers import DamagedContainers
from dray.node.agent.tasks.images import PlatformChecker
from dray.node.agent.tasks.replaced_containers import ReplacedContainers
from dray.node.agent.tasks.task_steps import TaskStepExecutor
from dray.node.core.running_requests import TcpConnection
from dray.node.runtime.interface import ContainerNetwork, ContainerState, CreateResult
from tests.support.clusters.node_agent import CLUSTER, IMAGE, Contents, a_task, an_entry, task_id
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

GRACE_S = 10.0
ADDRESS = "10.192.0.2"


class TaskContext(SingleDockerNetwork):
    """Network and publication that write down when they were asked; connections end at a time."""

    def __init__(self, clock: ManualClock, *, has_others: bool, busy_until_s: float) -> None:
        super().__init__()
        self._clock = clock
        self._has_others = has_others
        self._busy_until_s = busy_until_s
        self.is_blind = False
        self.drain_deadline_s = float("inf")
        self.told: list[str] = []

    async def wait_for_endpoint_withdrawal(self, state: TaskState) -> bool:
        """Take two seconds."""
        self.told.append("withdrawn")
        await self._clock.sleep(2.0)
        return self._has_others

    async def hold_for_successor(self, state):
        """Return that no successor follows."""
        return False

    def on_process_exited(self, container_id: str, *, may_return: bool) -> None:
        """Never called: nothing is watched here."""
        raise AssertionError(container_id)

    def run_in_background(
        self, step: Coroutine[None, None, TaskEvent | None]
    ) -> asyncio.Task[TaskEvent | None]:
        """Never called either."""
        raise AssertionError(step)

    async def count_connections(self, pid: int) -> int:
        """Return how many there are."""
        assert pid
        if self.is_blind:
            raise Unavailable("nobody tells")
        return int(self._clock.monotonic_s() < self._busy_until_s)

    async def list_connections(self, pid):
        """Return an idle one, and one with a request while it is busy."""
        idle, busy = TcpConnection(1, 1, 1, 9.0, 8.9, 8.9), TcpConnection(2, 1, 0, 1.0, 1.1, 1.0)
        return [idle, busy] if await self.count_connections(pid) else [idle]

    def find_running_container_id(self, service: ServiceKey) -> str | None:
        """Return nothing."""
        return None

    def list_slot_tasks(self, slot):
        """Never called: nothing is created here."""
        raise AssertionError(slot)

    async def authorize_container_start(self, work: AttemptSpec) -> bool:
        """Return that it may: it is no singleton."""
        return not work.spec_entry.singleton

    def has_lease_expired(self, task_id: str) -> bool:
        """Return that no grant is missing."""
        assert task_id
        return False


async def stopped_after_s(
    folder: Path,
    *,
    has_others: bool = True,
    busy_s: float = 0.0,
    cause: StopCause = StopCause.ORDERED,
    is_blind: bool = False,
    members: tuple[MemberService, ...] = (),
) -> float:
    """Return how long a container runs on after it was told to stop."""
    clock = ManualClock()
    engine = FakeEngine(clock.unix_s, images=[IMAGE])
    runtime = FakeRuntime(engine)
    around = TaskContext(clock, has_others=has_others, busy_until_s=clock.monotonic_s() + busy_s)
    around.is_blind = is_blind
    around.damaged = DamagedContainers(runtime, folder, clock, Mock())
    around.replaced = ReplacedContainers(runtime, Mock(), folder, tuple, Mock())
    contents = ContentFileStore(Contents(), folder, folder / "run")
    platforms = PlatformChecker(runtime, lambda: None)
    steps = TaskStepExecutor(
        runtime,
        around,
        contents,
        around,
        clock,
        lambda: None,
        LogReaderCounts().wait_until_drained,
        platforms,
    )
    work = AttemptSpec(
        CLUSTER,
        "n1",
        a_task(),
        an_entry(stop_grace_s=GRACE_S),
        ProjectParts("shop", member_services=members),
        1,
    )
    request = build_container_request(
        work, ContainerNetwork("none"), mounts=(), files=(), shared={}
    )
    made = await runtime.create(request)
    assert isinstance(made, CreateResult)
    await runtime.start(made.container_id)
    state = TaskState(
        task_id(1),
        work.task.slot,
        state=AttemptState.STOPPING,
        stop_cause=cause,
        container_id=made.container_id,
        address=ADDRESS,
        started_unix_s=1.0,
    )
    began_s = clock.monotonic_s()
    stopping = asyncio.create_task(steps.stop(work, state, state.stop_decision))
    while not stopping.done():
        found = await runtime.inspect(made.container_id)
        assert found is not None
        assert found.state is ContainerState.RUNNING, "it was told before the step had ended"
        await clock.advance(0.25)
    assert await stopping == ContainerStopped()
    found = await runtime.inspect(made.container_id)
    assert found is not None
    assert found.state is ContainerState.EXITED
    assert around.told == ["withdrawn"]
    await runtime.close()
    return clock.monotonic_s() - began_s


@pytest.mark.parametrize(
    ("case", "least_s", "most_s"),
    [
        ({}, 2.0, 2.5),
        ({"busy_s": 5.0}, 5.0, 5.75),
        ({"busy_s": 60.0}, 2.0 + GRACE_S, 2.5 + GRACE_S),
        ({"has_others": False}, 2.0, 2.5),
        ({"busy_s": 5.0, "has_others": False}, 5.0, 5.75),
        ({"busy_s": 60.0, "has_others": False}, 2.0 + GRACE_S, 2.5 + GRACE_S),
        ({"busy_s": 60.0, "cause": StopCause.UNHEALTHY}, 2.0, 2.5),
        ({"busy_s": 60.0, "is_blind": True}, 2.0, 2.5),
        ({"busy_s": 60.0, "members": (MemberService("web", "web", 3),)}, 4.0, 4.5),
    ],
    ids=[
        "idle",
        "busy",
        "busy-for-ever",
        "last-idle",
        "last-busy",
        "last-busy-for-ever",
        "unhealthy",
        "machine-does-not-tell",
        "member",
    ],
)
async def test_the_stop_signal_waits_for_withdrawal_and_open_connections_up_to_grace(
    tmp_path: Path, case: dict[str, object], least_s: float, most_s: float
) -> None:
    """Open connections are waited for, up to the grace period; of the last replica, busy ones."""
    took_s = await stopped_after_s(tmp_path, **case)  # type: ignore[arg-type]
    assert least_s <= took_s <= most_s


@pytest.mark.parametrize("are_clients_down", [True, False])
async def test_a_store_does_not_wait_for_requests_while_its_application_is_down(
    tmp_path, monkeypatch, are_clients_down
):
    """A worker's blocking read would otherwise add the whole grace period to a handover."""
    monkeypatch.setattr("dray.node.agent.tasks.task_steps.is_store", lambda _: True)
    monkeypatch.setattr(
        TaskContext, "has_stopping_clients", lambda *_: are_clients_down, raising=False
    )
    duration_s = await stopped_after_s(tmp_path, has_others=False, busy_s=60.0)
    assert (duration_s < GRACE_S) is are_clients_down
