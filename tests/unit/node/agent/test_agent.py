"""The agent on a fake engine: starts, restarts, adoption, assignments and faults."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from dray.images import registry_of
from dray.model import (
    Assignment,
    AttemptState,
    ContentKind,
    ContentRef,
    Dependency,
    DependencyCondition,
    Epoch,
    FileMount,
    Health,
    Healthcheck,
    HealthcheckKind,
    Hook,
    ImageOptions,
    Mount,
    MountKind,
    NetworkMode,
    ProjectParts,
    PullPolicy,
    RestartCondition,
    RestartPolicy,
    ServiceKey,
    StoreRevision,
    UnhealthyAction,
    VolumeSpec,
)
from dray.node.agent.core.assignment import RejectionKind
from dray.node.agent.tasks.contents import Content
from dray.node.agent.tasks.task_steps import LOG_TAIL_LINES
from dray.node.runtime.interface import (
    Container,
    ContainerState,
    LogChunk,
    LogQuery,
    LogStream,
    RefusalKind,
    Refused,
    RuntimeEventKind,
)
from tests.support.clusters.node_agent import (
    CLUSTER,
    EPOCH,
    IMAGE,
    NODE,
    a_task,
    an_entry,
    task_id,
)
from tests.support.fakes.engine import Call
from tests.support.fakes.runtime import FakeRuntime
from tests.unit.node.agent.agent_harness import (
    CRASHES,
    ENDS,
    FAILS_HOOK,
    SICK,
    FakeRig,
    lengthen_log_tail_timeout,
    running,
)

S = AttemptState
NEVER = RestartPolicy(RestartCondition.NONE)
LATER = RestartPolicy(delay_s=60.0)
AT_ONCE = RestartPolicy(delay_s=0.0)


@pytest.fixture
def rig(tmp_path: Path) -> FakeRig:
    """Return a machine."""
    return FakeRig(tmp_path / "node")


async def test_an_assigned_task_runs_and_is_published(rig: FakeRig) -> None:
    """From the assignment to a running container, a report and an endpoint."""
    async with rig.daemon():
        assert await rig.assign(a_task(1), a_task(2)) is None
        report = await rig.reached(S.RUNNING)
        await rig.reached(S.RUNNING, 2)
        assert report.container_id
        assert report.image_digest
        assert len(running(rig)) == 2
        await rig.published(1, 2)


async def test_a_task_ordered_to_stop_is_stopped_and_removed_once_unassigned(rig: FakeRig) -> None:
    """Told to stop: it ends and stays listed; unlisted: nothing is left of it."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        await rig.reached(S.RUNNING)
        await rig.assign(a_task(1, stop=True))
        await rig.reached(S.STOPPED)
        assert running(rig) == []
        await rig.published()
        await rig.assign()
        await rig.gone()
        assert not rig.engine.containers


async def test_a_task_missing_from_the_new_assignment_is_stopped_and_removed(rig: FakeRig) -> None:
    """A present assignment without it means stop."""
    async with rig.daemon():
        await rig.assign(a_task(1), a_task(2))
        await rig.reached(S.RUNNING)
        await rig.reached(S.RUNNING, 2)
        await rig.assign(a_task(2))
        await rig.gone()
        assert len(rig.engine.containers) == 1


async def test_a_restarted_daemon_adopts_running_containers(rig: FakeRig) -> None:
    """No container is restarted, none is doubled, and the same attempt goes on."""
    async with rig.daemon():
        await rig.assign(a_task(1), a_task(2))
        before = await rig.reached(S.RUNNING)
        await rig.reached(S.RUNNING, 2)
    async with rig.daemon():
        after = await rig.reached(S.RUNNING)
        assert (after.container_id, after.attempt) == (before.container_id, 1)
        assert len(running(rig)) == 2
        await rig.assign()
        await rig.gone()
        await rig.gone(2)


async def test_a_crashing_task_restarts_and_keeps_its_attempt_count(rig: FakeRig) -> None:
    """A crash loop is visible; old containers do not pile up; a new daemon counts on."""
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(an_entry(command=CRASHES),))
        report = await rig.reached(S.FAILED, attempt=4)
        assert report.restarts >= 3
        assert "exit code 3" in report.reason
        assert len(rig.engine.containers) <= 3
    async with rig.daemon():
        await rig.reached(S.FAILED, attempt=report.attempt + 1)
        await rig.assign()
        await rig.gone()
        assert not rig.engine.containers


async def test_unassigning_a_crash_looping_task_removes_all_its_containers(
    rig: FakeRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The background removal of old containers may not have run yet."""

    async def skip_removal(*_):
        pass

    async with rig.daemon() as agent:
        monkeypatch.setattr(agent.steps, "_remove_previous_container", skip_removal)
        monkeypatch.setattr(agent.steps, "_remove_outdated_container", skip_removal)
        await rig.assign(a_task(1), entries=(an_entry(command=CRASHES),))
        await rig.reached(S.FAILED, attempt=5)
        await rig.assign()
        await rig.gone()
        assert not rig.engine.containers


async def test_a_completed_task_with_restart_none_stays_completed_after_daemon_restart(
    rig: FakeRig,
) -> None:
    """What completed is reported once and kept for its output until it is unlisted."""
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(an_entry(command=ENDS, restart=NEVER),))
        report = await rig.reached(S.COMPLETED)
        assert (report.exit_code, report.next_attempt_unix_s) == (0, 0.0)
        assert len(rig.engine.containers) == 1
    async with rig.daemon():
        assert (await rig.reached(S.COMPLETED)).attempt == 1
        await rig.assign()
        await rig.gone()
        assert not rig.engine.containers


@pytest.mark.parametrize("call", list(Call))
async def test_an_engine_refusal_rejects_the_attempt_with_its_message(
    rig: FakeRig, call: Call
) -> None:
    """The reason is the engine's, and the next attempt succeeds when it is gone."""
    rig.engine.refuse(call, Refused(RefusalKind.DISK_FULL, "no space left on device"))
    rig.engine.registry[IMAGE] = rig.engine.images[IMAGE]
    async with rig.daemon():
        image = ImageOptions(IMAGE, pull_policy=PullPolicy.ALWAYS)
        entry = an_entry(image=image, restart=RestartPolicy(delay_s=0.5))
        await rig.assign(a_task(1), entries=(entry,))
        assert (await rig.reached(S.REJECTED)).reason.endswith("no space left on device")
        await rig.reached(S.RUNNING, attempt=2)


async def test_a_missing_image_fails_the_attempt_with_a_reason(rig: FakeRig) -> None:
    """Nothing is left of an attempt that never ran."""
    async with rig.daemon():
        entry = an_entry(image=ImageOptions("nope:1"), restart=RestartPolicy(RestartCondition.NONE))
        await rig.assign(a_task(1), entries=(entry,))
        report = await rig.reached(S.REJECTED)
        assert "nope:1" in report.reason
        assert not rig.engine.containers


async def test_an_image_of_another_platform_is_rejected_unless_it_is_emulated(rig: FakeRig) -> None:
    """The reason names both platforms; an emulator of the kernel's is enough to try it."""
    rig.engine.registry["web:arm"] = "linux/arm64"
    never = RestartPolicy(RestartCondition.NONE)
    entry = an_entry(image=ImageOptions("web:arm"), restart=never)
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry,))
        reason = (await rig.reached(S.REJECTED)).reason
        assert "web:arm is linux/arm64, node is linux/amd64" in reason
        assert not rig.engine.containers
        rig.emulated = frozenset({"arm64"})
        await rig.assign(a_task(2), entries=(entry,))
        await rig.reached(S.RUNNING, 2)


@pytest.mark.parametrize("platform", ["", "linux/arm64"], ids=["unsaid", "asked"])
async def test_a_failing_image_of_another_platform_names_the_mismatch(
    rig: FakeRig, platform: str
) -> None:
    """What was asked for is tried, and so is what the kernel may run without telling."""
    rig.engine.registry["web:arm"] = "linux/arm64"
    rig.emulated = frozenset() if platform else None
    entry = an_entry(
        image=ImageOptions("web:arm", platform),
        command=CRASHES,
        restart=RestartPolicy(RestartCondition.NONE),
    )
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry,))
        report = await rig.reached(S.FAILED)
        assert "exit code 3: image is linux/arm64, node is linux/amd64" in report.reason


async def test_an_engine_outage_fails_no_task_and_new_tasks_start_after_it(rig: FakeRig) -> None:
    """Nothing is declared dead; the steps go on when it is back."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        await rig.reached(S.RUNNING)
        rig.engine.go_away()
        await rig.assign(a_task(1), a_task(2))
        assert (await rig.reason(2)).state is S.PULLING
        running_one = rig.report(1)
        assert running_one is not None
        assert running_one.state is S.RUNNING
        rig.engine.come_back()
        await rig.reached(S.RUNNING, 2)
        assert (await rig.reached(S.RUNNING)).attempt == 1


async def test_after_a_reboot_services_start_without_a_leader_and_jobs_wait_for_it(
    rig: FakeRig,
) -> None:
    """Without a leader the tasks come back by themselves; jobs wait for one."""
    job = an_entry("job", is_job=True)
    tasks = (a_task(1), a_task(2, "job"))
    async with rig.daemon():
        await rig.assign(*tasks, entries=(an_entry(), job))
        await rig.reached(S.RUNNING)
        await rig.reached(S.RUNNING, 2)
    rig.engine.reboot()
    async with rig.daemon():
        report = await rig.reached(S.RUNNING, attempt=2)
        assert report.attempt == 2
        await rig.until(
            lambda: bool((r := rig.report(2)) and "leader" in r.reason), "the job waits"
        )
        assert len(running(rig)) == 1
        await rig.assign(*tasks, entries=(an_entry(), job))
        await rig.reached(S.RUNNING, 2, attempt=2)


@pytest.mark.parametrize(
    ("is_job", "exit_code", "restart"),
    [
        (True, 3, NEVER),
        (True, 0, NEVER),
        (False, 3, NEVER),
        (False, 0, NEVER),
        (False, 3, LATER),
        (False, 3, AT_ONCE),
    ],
    ids=[
        "job fails",
        "job completes",
        "service fails",
        "service ends",
        "service is restarted",
        "service is restarted at once",
    ],
)
async def test_a_failure_is_reported_with_its_log_tail(
    rig: FakeRig, monkeypatch, is_job: bool, exit_code: int, restart: RestartPolicy
) -> None:
    """From the first report on: a leader tells each failure once. What ends well is not read."""
    lengthen_log_tail_timeout(monkeypatch)
    monkeypatch.setattr("dray.node.agent.agent.EXIT_REPORT_HOLD_S", 600.0)  # outlasts a slow write
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(an_entry(is_job=is_job, restart=restart),))
        await rig.reached(S.RUNNING)
        (container,) = rig.engine.containers
        for line in (
            b"begins",
            *[b"works"] * LOG_TAIL_LINES,
            b"no \x1b[31msuch\x1b[0m table: users\xff",
        ):
            rig.engine.write_log(container, LogStream.STDERR, line)
        rig.engine.end(container, exit_code)
        report = await rig.reached(S.FAILED if exit_code else S.COMPLETED)
        words = ": no such table: users\N{REPLACEMENT CHARACTER}"
        assert report.reason.partition("exit code 3")[2].startswith(words if exit_code else "")
        assert bool(exit_code) is ("users" in report.reason)


class _MuteLogs(FakeRuntime):
    """An engine that never answers who asks for output."""

    asked = 0

    @contextlib.asynccontextmanager
    async def logs(
        self, container_id: str, query: LogQuery
    ) -> AsyncIterator[AsyncIterator[LogChunk]]:
        """Never yield."""
        _MuteLogs.asked += 1
        async with super().logs(container_id, query) as chunks:
            await asyncio.get_running_loop().create_future()
            yield chunks


@pytest.mark.parametrize("delay_s", [0.0, 0.2])
async def test_a_restart_is_not_delayed_by_a_hanging_log_tail_read(
    rig: FakeRig, monkeypatch: pytest.MonkeyPatch, delay_s: float
) -> None:
    """Nor does the leader wait long for the reason."""
    monkeypatch.setattr(_MuteLogs, "asked", 0)
    monkeypatch.setattr("dray.node.agent.tasks.task_steps.LOG_TAIL_TIMEOUT_S", 600.0)
    rig.connect = lambda: _MuteLogs(rig.engine)
    async with rig.daemon():
        entry = an_entry(restart=RestartPolicy(delay_s=delay_s))
        await rig.assign(a_task(1), entries=(entry,))
        container_id = (await rig.reached(S.RUNNING)).container_id
        rig.engine.end(container_id, 3)
        await rig.reached(S.RUNNING, attempt=2)
        assert _MuteLogs.asked


class _LearnsLate(FakeRuntime):
    """An engine that hears of a kill for memory when the next container is there."""

    async def wait(
        self, container_id: str, process_ended: Callable[[], None] = lambda: None
    ) -> Container | None:
        """Return a container without that."""
        found = await super().wait(container_id, process_ended)
        return None if found is None else dataclasses.replace(found, oom_killed=False)

    async def was_oom_killed(self, container_id: str) -> bool:
        """Return whether it was so, once another container runs."""
        while not any(each.is_running for each in self._engine.containers.values()):
            await self._engine.change()
        return await super().was_oom_killed(container_id)


async def test_an_oom_exit_is_reported_with_its_log_tail_after_the_next_attempt_began(
    rig: FakeRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader hears of the end with all that is known of it, then of what runs since."""
    lengthen_log_tail_timeout(monkeypatch)
    rig.connect = lambda: _LearnsLate(rig.engine)
    async with rig.daemon() as agent:
        await rig.assign(a_task(1))
        container_id = (await rig.reached(S.RUNNING)).container_id
        rig.engine.write_log(container_id, LogStream.STDERR, b"reading all of it")
        rig.engine.end(container_id, 137, oom_killed=True)
        report = await rig.reached(S.FAILED)
        assert agent.tasks.states[task_id(1)].attempt == 2
        assert "out of memory" in report.reason
        assert report.reason.endswith(": reading all of it")
        assert (await rig.reached(S.RUNNING, attempt=2)).reason == ""


async def test_exits_during_daemon_downtime_are_in_the_first_report(rig: FakeRig) -> None:
    """The first that the leader hears is all tasks: one that is absent would be gone."""
    async with rig.daemon():
        await rig.assign(a_task(1), a_task(2), entries=(an_entry(restart=LATER),))
        await rig.reached(S.RUNNING, 2)
        container_id = (await rig.reached(S.RUNNING)).container_id
    rig.engine.end(container_id, 3)
    async with rig.daemon() as agent:
        await agent.tasks.reports_changed.wait(0)
        assert agent.tasks.reports.keys() == {task_id(1), task_id(2)}
        assert (await rig.reached(S.FAILED)).reason == "it failed with exit code 3"


async def test_a_pending_exit_report_does_not_delay_a_stop(rig: FakeRig, monkeypatch) -> None:
    """Who is told to stop after a crash is reported as stopped at once."""
    monkeypatch.setattr("dray.node.agent.agent.EXIT_REPORT_HOLD_S", 600.0)
    async with rig.daemon():
        await rig.assign(a_task(1))
        rig.engine.end((await rig.reached(S.RUNNING)).container_id, 3)
        await rig.reached(S.FAILED)
        await rig.assign(a_task(1, stop=True))
        await rig.until(
            lambda: (report := rig.report()) is not None and not report.next_attempt_unix_s,
            "its end is reported",
        )


async def test_an_unhealthy_task_is_reported_with_its_check_output(rig: FakeRig) -> None:
    """The check's own words are the reason of the attempt that was ended for it."""
    check = Healthcheck(HealthcheckKind.EXEC, SICK, interval_s=0.05, retries=1)
    async with rig.daemon():
        entry = an_entry(healthcheck=check, restart=LATER, on_unhealthy=UnhealthyAction.RESTART)
        await rig.assign(a_task(1), entries=(entry,))
        reason = (await rig.reached(S.FAILED)).reason
        assert reason.startswith("its health check failed: exit code 22: HTTP 502 Bad Gateway")


@pytest.mark.parametrize("is_ready", [False, True])
async def test_only_a_ready_task_waits_for_endpoint_withdrawal_before_stopping(
    rig, monkeypatch, is_ready
):
    """A starting one could become healthy during the wait, and then stop without a successor."""
    waits = []

    async def wait_until_propagated(service):
        waits.append(service)

    monkeypatch.setattr(rig.discovery, "wait_until_propagated", wait_until_propagated)
    check = None if is_ready else Healthcheck(HealthcheckKind.EXEC, SICK, retries=1000)
    entries = (an_entry(healthcheck=check),)
    async with rig.daemon():
        await rig.assign(a_task(1), entries=entries)
        assert (await rig.reached(S.RUNNING)).health is (
            Health.NONE if is_ready else Health.STARTING
        )
        await rig.assign(a_task(1, stop=True), entries=entries)
        await rig.reached(S.STOPPED)
    assert bool(waits) is is_ready


async def test_enabling_a_restart_policy_stops_an_already_unhealthy_task(rig: FakeRig) -> None:
    """Its health does not change any more, so nothing else would."""
    check = Healthcheck(HealthcheckKind.EXEC, SICK, interval_s=0.05, retries=1)
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(an_entry(healthcheck=check, restart=NEVER),))
        await rig.until(
            lambda: rig.agent.tasks.states[task_id(1)].health is Health.UNHEALTHY, "ill"
        )
        assert (await rig.reason()).state is S.RUNNING
        entry = an_entry(healthcheck=check, restart=LATER, on_unhealthy=UnhealthyAction.RESTART)
        await rig.assign(a_task(1), entries=(entry,))
        reason = (await rig.reached(S.FAILED)).reason
        assert reason.startswith("its health check failed: exit code 22: HTTP 502 Bad Gateway")


async def test_a_restarted_agent_loop_drops_a_pending_exit_report(
    rig: FakeRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever was to explain an end is gone with it."""
    monkeypatch.setattr("dray.node.agent.agent.EXIT_REPORT_HOLD_S", 600.0)
    async with rig.daemon() as agent:
        await rig.assign(a_task(1), entries=(an_entry(restart=AT_ONCE),))
        rig.engine.end((await rig.reached(S.RUNNING)).container_id, 1)
        await rig.reached(S.FAILED)
        await rig.until(lambda: agent.tasks.states[task_id(1)].state is S.RUNNING, "it runs again")
        rig.running.cancel()
        await asyncio.wait({rig.running})
        again = asyncio.create_task(agent.run())
        await rig.reached(S.RUNNING, attempt=2)
        again.cancel()
        await asyncio.wait({again})


async def test_after_a_reboot_a_task_that_the_leader_unassigned_is_not_started(
    rig: FakeRig,
) -> None:
    """A leader that answers within the wait decides."""
    rig.restart_wait_s = 600.0
    async with rig.daemon():
        await rig.assign(a_task(1), a_task(2))
        await rig.reached(S.RUNNING)
        await rig.reached(S.RUNNING, 2)
    rig.engine.reboot()
    async with rig.daemon():
        await rig.until(
            lambda: bool((r := rig.report(1)) and "for the leader" in r.reason), "it waits"
        )
        assert running(rig) == []
        await rig.assign(a_task(2))
        await rig.reached(S.RUNNING, 2, attempt=2)
        await rig.gone()
        assert len(running(rig)) == 1


async def test_tasks_wait_for_their_local_dependencies(rig: FakeRig) -> None:
    """A dependency that is healthy, then the dependant; the reason says what it waits for."""
    check = Healthcheck(HealthcheckKind.EXEC, ("check",), interval_s=60.0, start_period_s=60.0)
    db = an_entry("db", healthcheck=check)
    web = an_entry(depends_on=(Dependency("db", DependencyCondition.HEALTHY),))
    async with rig.daemon():
        await rig.assign(a_task(1), a_task(2, "db"), entries=(web, db))
        found = await rig.reached(S.RUNNING, 2)
        waiting = await rig.reason()
        assert (waiting.state, waiting.reason) == (S.PENDING, "waits for db to be healthy")
        rig.engine.set_health(found.container_id, Health.HEALTHY)
        await rig.reached(S.RUNNING)
        rig.engine.set_health(found.container_id, Health.UNHEALTHY)
        await rig.reached(S.RUNNING, 2, attempt=2)


async def test_a_failed_start_hook_fails_the_attempt(rig: FakeRig) -> None:
    """Its container is ended, and the reason names the command."""
    entry = an_entry(post_start=(Hook(FAILS_HOOK),), restart=RestartPolicy(RestartCondition.NONE))
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry,))
        report = await rig.reached(S.FAILED)
        assert "post_start `hook` failed with exit code 2" in report.reason
        assert running(rig) == []


async def test_a_volume_is_made_only_when_the_leader_allows_it(rig: FakeRig) -> None:
    """An unknown volume is never silently new."""
    mounts = (Mount(MountKind.VOLUME, "data", "/data"),)
    entry = an_entry(mounts=mounts, restart=RestartPolicy(RestartCondition.NONE))
    spec = VolumeSpec("data", "shop_data")
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry,), parts=ProjectParts("shop", volumes=(spec,)))
        report = await rig.reached(S.REJECTED)
        assert "volume shop_data is no longer on this node" in report.reason
        assert not rig.engine.volumes
        parts = ProjectParts("shop", volumes=(spec,), creatable_volumes=("shop_data",))
        await rig.assign(a_task(2), entries=(entry,), parts=parts)
        await rig.reached(S.RUNNING, 2)
        assert "shop_data" in rig.engine.volumes


async def test_a_task_restart_does_not_recreate_a_volume_whose_options_differ(rig: FakeRig) -> None:
    """Whatever the file says by now: its last container still mounts it."""
    entry = an_entry(mounts=(Mount(MountKind.VOLUME, "data", "/data"),), restart=AT_ONCE)
    options = (("device", "tmpfs"), ("type", "tmpfs"))
    spec = VolumeSpec("data", "shop_data", driver_opts=options)
    parts = ProjectParts("shop", volumes=(spec,), creatable_volumes=("shop_data",))
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry,), parts=parts)
        first = await rig.reached(S.RUNNING)
        before = rig.engine.volume_options["shop_data"] = (("device", "old"),)
        rig.engine.end(first.container_id, 1)
        await rig.reached(S.RUNNING, attempt=2)
        assert rig.engine.volume_options["shop_data"] == before


async def test_a_secret_is_verified_written_to_a_file_and_removed_with_its_task(
    rig: FakeRig,
) -> None:
    """Content that is another one than the assignment says is not used; files go with the task."""
    secret = Content(b"hunter2", salt=b"salt")
    ref = ContentRef(
        ContentKind.SECRET, "key", "shop_key", hashlib.sha256(b"salthunter2").digest(), 7
    )
    owner = str(os.getuid()), str(os.getgid())
    entry = an_entry(secrets=(FileMount("key", "/run/secrets/key", *owner, mode=0o400),))
    rig.leader.contents["key"] = Content(b"other")
    async with rig.daemon():
        parts = ProjectParts("shop", contents=(ref,))
        await rig.assign(a_task(1), entries=(entry,), parts=parts)
        assert "does not match its digest" in (await rig.reason()).reason
        rig.leader.contents["key"] = secret
        await rig.reached(S.RUNNING)
        folder = rig.folder / "run" / "secrets" / task_id(1)
        assert await asyncio.to_thread((folder / "0").read_bytes) == b"hunter2"
        assert (await asyncio.to_thread((folder / "0").stat)).st_mode & 0o777 == 0o400
        await rig.assign(a_task(1, stop=True), entries=(entry,), parts=parts)
        await rig.reached(S.STOPPED)
        await rig.assign()
        await rig.gone()
        assert not await asyncio.to_thread(folder.exists)


async def test_network_mode_service_waits_for_the_target_services_container(rig: FakeRig) -> None:
    """`network_mode: service:…` attaches to the container of that service on this node."""
    lender = an_entry("db")
    entry = an_entry(network_mode=NetworkMode.SERVICE, network_mode_target="db")
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry, lender))
        assert "no container of db runs" in (await rig.reason()).reason
        await rig.assign(a_task(1), a_task(2, "db"), entries=(entry, lender))
        await rig.reached(S.RUNNING)


async def test_tasks_unknown_after_a_cluster_restore_run_as_orphans_until_removed(
    rig: FakeRig,
) -> None:
    """Tasks that a restored cluster does not know run on, also over a restart of the daemon."""
    async with rig.daemon() as agent:
        await rig.assign(a_task(1), a_task(2))
        await rig.reached(S.RUNNING)
        await rig.reached(S.RUNNING, 2)
        await rig.assign(a_task(2), epoch=Epoch(2, 1))
        assert agent.tasks.orphan_ids == {task_id(1)}
    async with rig.daemon() as agent:
        await rig.reached(S.RUNNING)
        assert len(running(rig)) == 2
        assert agent.tasks.orphan_ids == {task_id(1)}
        await agent.remove_orphans([task_id(1), task_id(2)])
        await rig.gone()
        assert len(running(rig)) == 1


@pytest.mark.parametrize("has_volume", [True, False])
async def test_a_restored_task_with_a_volume_waits_until_its_orphan_is_removed(
    rig: FakeRig, *, has_volume: bool
) -> None:
    """Two databases would write the same files. A task without a volume starts at once."""
    mounts = (Mount(MountKind.VOLUME, "data", "/data"),) if has_volume else ()
    entries = (an_entry(mounts=mounts),)
    parts = ProjectParts(
        "shop", volumes=(VolumeSpec("data", "shop_data"),), creatable_volumes=("shop_data",)
    )
    old = 2**127  # container names have only the start of a task's id
    restored = dataclasses.replace(a_task(1), task_id=task_id(old))
    async with rig.daemon() as agent:
        await rig.assign(a_task(1), entries=entries, parts=parts)
        await rig.reached(S.RUNNING)
        await rig.assign(restored, entries=entries, parts=parts, epoch=Epoch(2, 1))
        if has_volume:
            assert "dray node orphans --remove" in (await rig.reason(old)).reason
            assert len(running(rig)) == 1
            await agent.remove_orphans([task_id(1)])
        await rig.reached(S.RUNNING, old)
        assert len(running(rig)) == (1 if has_volume else 2)


async def test_a_running_container_becomes_an_orphan_if_the_node_lost_its_state(
    rig: FakeRig,
) -> None:
    """A node that lost its files stops nothing."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        await rig.reached(S.RUNNING)
    await asyncio.to_thread(rig.lose_files)
    async with rig.daemon() as agent:
        await rig.assign()
        await rig.reached(S.RUNNING)
        assert agent.tasks.orphan_ids == {task_id(1)}
        assert len(running(rig)) == 1


@pytest.mark.parametrize("turns", range(0, 24, 2))
async def test_an_assignment_during_adoption_keeps_containers_and_creates_no_orphan(
    rig: FakeRig, turns: int
) -> None:
    """Of tasks that are not on the disk either one makes the state first; none is an orphan."""
    async with rig.daemon():
        await rig.assign(a_task(1), a_task(2))
        await rig.reached(S.RUNNING)
        before = await rig.reached(S.RUNNING, 2)
    await asyncio.to_thread((rig.folder / "tasks.json").unlink)
    async with rig.daemon() as agent:
        for _ in range(turns):
            await asyncio.sleep(0)
        await rig.assign(a_task(1), a_task(2), a_task(3))
        await rig.reached(S.RUNNING)
        after = await rig.reached(S.RUNNING, 2)
        await rig.reached(S.RUNNING, 3)
        assert (after.attempt, after.container_id) == (1, before.container_id)
        assert not agent.tasks.orphan_ids
        assert len(running(rig)) == 3


async def test_polling_detects_changes_whose_events_were_lost(
    rig: FakeRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An end and a change of health that the engine never tells are found by looking."""
    monkeypatch.setattr("dray.node.agent.container_tracker.RESYNC_INTERVAL_S", 0.05)
    async with rig.daemon():
        await rig.assign(a_task(1), a_task(2))
        await rig.reached(S.RUNNING)
        await rig.reached(S.RUNNING, 2)
        first, second = rig.engine.containers.values()
        with monkeypatch.context() as mute:
            mute.setattr(rig.engine, "emit", lambda *_: None)
            rig.engine.end(first.container_id, 1)
            rig.engine.set_health(second.container_id, Health.HEALTHY)
            await rig.until(lambda: rig.agent.tasks.reports[task_id(1)].attempt == 2, "looked at")
        ill = task_id(2)
        await rig.until(lambda: rig.agent.tasks.reports[ill].health is Health.HEALTHY, "healthy")


async def test_an_exited_orphan_restarts_only_once_assigned(rig: FakeRig) -> None:
    """Its container ends: the agent goes on, and begins it again once an assignment lists it."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        await rig.reached(S.RUNNING)
    await asyncio.to_thread(rig.lose_files)
    async with rig.daemon():
        await rig.assign()
        (container,) = (each for each in rig.engine.containers.values() if each.is_running)
        rig.engine.end(container.seen().container_id, 1)
        assert "configuration" in (await rig.reached(S.PENDING)).reason
        await rig.assign(a_task(1))
        assert (await rig.reached(S.RUNNING)).attempt == 2


async def test_an_assignment_from_an_older_epoch_is_refused_and_stops_nothing(rig: FakeRig) -> None:
    """The former one stands, and the answer says why."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        await rig.reached(S.RUNNING)
        refused = await rig.assign(epoch=Epoch(1, 4))
        assert refused is not None
        assert "the current one is from" in refused.reason
        assert len(running(rig)) == 1


async def test_an_externally_removed_container_is_recreated(rig: FakeRig) -> None:
    """The attempt has failed with that reason, and the next one runs."""
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(an_entry(restart=RestartPolicy(delay_s=0.3)),))
        report = await rig.reached(S.RUNNING)
        rig.engine.remove(rig.engine.containers[report.container_id])
        assert "removed outside dray" in (await rig.reached(S.FAILED)).reason
        await rig.reached(S.RUNNING, attempt=2)
        states = [c.seen().state for c in rig.engine.containers.values()]
        assert states == [ContainerState.RUNNING]


async def test_a_stop_order_stops_a_paused_container(rig: FakeRig) -> None:
    """It would go on once somebody unpauses it, beside what has replaced it."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        report = await rig.reached(S.RUNNING)
        container = rig.engine.containers[report.container_id]
        container.state = ContainerState.PAUSED
        await rig.assign(a_task(1, stop=True))
        await rig.reached(S.STOPPED)
        assert container.seen().state is ContainerState.EXITED


async def test_a_task_with_a_local_image_starts_without_registry_credentials(rig: FakeRig) -> None:
    """Neither its registry nor who knows its credentials is asked."""
    login = ContentRef(ContentKind.REGISTRY_AUTH, registry_of(IMAGE), "", b"", 1)
    parts = ProjectParts("shop", contents=(login,))
    async with rig.daemon():
        await rig.assign(a_task(1), parts=parts)
        await rig.reached(S.RUNNING)


async def test_a_service_spec_stays_cached_until_the_leader_stream_resets(rig: FakeRig) -> None:
    """A rollback refers to what the stream carried long before; a new stream carries it again."""
    async with rig.daemon() as agent:
        await rig.assign(a_task(1))
        await rig.reached(S.RUNNING)
        await rig.assign()
        await rig.gone()
        bare = Assignment(CLUSTER, NODE, EPOCH, StoreRevision(50), (a_task(2),))
        assert await agent.apply_assignment(bare, []) is None
        await rig.reached(S.RUNNING, 2)
        rig.revision = 54
        await rig.assign()
        agent.clear_cached_specs()
        refused = await agent.apply_assignment(
            dataclasses.replace(bare, mod_revision=StoreRevision(60)), []
        )
        assert refused is not None
        assert refused.kind is RejectionKind.SPEC_MISSING


async def test_a_process_exit_withdraws_the_endpoint_until_the_container_starts_again(
    rig: FakeRig,
) -> None:
    """A process that is gone serves nothing; if its container runs after all, it does again."""
    async with rig.daemon() as agent:
        await rig.assign(a_task(1), a_task(2))
        report = await rig.reached(S.RUNNING)
        await rig.published(1, 2)
        agent.on_process_exited(report.container_id, may_return=False)
        await rig.published(2)
        assert (await rig.reached(S.RUNNING)).attempt == 1
        rig.engine.go_away()
        rig.engine.containers[report.container_id].started_unix_s += 1  # `docker restart`
        rig.engine.come_back()
        await rig.published(1, 2)
        agent.on_process_exited(report.container_id, may_return=False)
        await rig.published(2)
        rig.engine.emit(RuntimeEventKind.STARTED, rig.engine.containers[report.container_id])
        await rig.published(1, 2)


async def test_a_restarting_container_is_published_as_starting(rig: FakeRig) -> None:
    """From its end until it runs again, or for good, a container is published as starting."""
    async with rig.daemon() as agent:
        await rig.assign(a_task(1), a_task(2))
        report = await rig.reached(S.RUNNING)
        await rig.published(1, 2)
        agent.on_process_exited(report.container_id, may_return=True)
        [first, second] = rig.discovery.services[ServiceKey("shop", "web")].endpoints
        assert (first.health, second.health) == (Health.STARTING, Health.NONE)
        agent.on_process_exited(report.container_id, may_return=False)
        await rig.published(2)


@pytest.mark.parametrize("order_timeout_s", [30.0, 0.0], ids=["in order", "all at once"])
async def test_containers_stop_at_shutdown_and_return_after_boot(rig, order_timeout_s) -> None:
    """Nothing starts before the machine's next start, then everything does, without a failure."""
    needs_db = (Dependency("db"),)
    entries = (an_entry(depends_on=needs_db), an_entry("db"))
    async with rig.daemon() as agent:
        await rig.assign(a_task(1), a_task(2, "db"), entries=entries)
        await rig.reached(S.RUNNING)
        await rig.reached(S.RUNNING, 2)
        await agent.stop_all_containers(order_timeout_s)
        assert running(rig) == []
        report = await rig.reached(S.PENDING, attempt=2)
        assert report.restarts == 0
    async with rig.daemon():
        await rig.reached(S.RUNNING, attempt=2)
        await rig.reached(S.RUNNING, 2, attempt=2)


class _RevivesFirst(FakeRuntime):
    """An engine on which a user starts the first container while the second one is created."""

    async def create(self, request):
        """Start every container before another one is created."""
        for container in self._engine.containers.values():
            self._engine.start(container)
        return await super().create(request)


async def test_a_replaced_container_that_runs_again_is_removed_before_its_successor_starts(
    rig: FakeRig,
) -> None:
    """It has the task's address and volumes."""
    rig.connect = lambda: _RevivesFirst(rig.engine)
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(an_entry(restart=AT_ONCE),))
        rig.engine.end((await rig.reached(S.RUNNING)).container_id, 0)
        report = await rig.reached(S.RUNNING, attempt=2)
        assert list(rig.engine.containers) == [report.container_id]


async def test_a_paused_container_is_reported_and_left_alone(rig: FakeRig) -> None:
    """Docker calls it unhealthy, even just after the pause; a restarted daemon keeps it too."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        container_id = (await rig.reached(S.RUNNING)).container_id
        rig.engine.containers[container_id].health = Health.UNHEALTHY
        rig.engine.set_paused(container_id, is_paused=True)
        report = await rig.reason()
        assert (report.health, "docker unpause" in report.reason) == (Health.UNHEALTHY, True)
        await rig.published(1)
        async with asyncio.timeout(rig.wait_s):  # peers use it only as a last resort
            services, key = rig.discovery.services, ServiceKey("shop", "web")
            while services[key].endpoints[0].health is not Health.STARTING:
                await rig.discovery.changed.wait(rig.discovery.changed.version)
    async with rig.daemon():
        assert "docker unpause" in (await rig.reason()).reason
        rig.engine.set_paused(container_id, is_paused=False)
        await rig.until(lambda: not rig.report().reason, "it is no longer paused")
        assert (rig.report().state, rig.report().container_id) == (S.RUNNING, container_id)
