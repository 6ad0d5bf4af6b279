"""Commands that people know from `docker compose`, on a cluster in this process."""

from __future__ import annotations

import argparse
import asyncio
import io
import json
from dataclasses import replace
from pathlib import Path

import pytest

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.settings import CliSettings, OutputFormat
from dray.cli.commands.events import follow
from dray.cli.terminal.status_line import StatusLine
from dray.model import (
    AttemptReport,
    AttemptState,
    Dependency,
    DependencyCondition,
    Event,
    EventKind,
    EventLevel,
    JobRun,
    NodeCondition,
    PortProtocol,
    PublishMode,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    ServiceRevision,
)
from dray.scheduler.planning import reasons
from dray.scheduler.planning.jobs.runs import build_run_service
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import JobVerdict
from dray.scheduler.store.interface import Delete, Put
from dray.views import SlotState, Task
from tests.contract.client.commands import run_command
from tests.contract.client.rig import (
    DEADLINE_S,
    Cluster,
    cluster,
    events,
    project_of,
    running,
    with_nodes,
)
from tests.lab.wait import until
from tests.support.builders import a_key, a_port, a_service, a_slot, a_task, node_id

GLOBAL = ServiceMode(ServiceModeKind.GLOBAL)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Work in a folder without a Compose file."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


async def test_ps_events_and_explain_escape_control_characters_in_a_task_error() -> None:
    """It is shown with escapes."""
    text = "no such file: \x1b]0;title\x9b\u202e"
    event = Event(1, 60.0, EventKind.SERVICE, EventLevel.INFO, "shop/web", text, text)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1)]})
        await made.write(events(event))
        made.report(replace(running(a_task(1)), state=AttemptState.REJECTED, reason=text))
        made.lead()
        for words in (("ps", "-p", "shop"), ("events", "-p", "shop"), ("explain", "shop/web")):
            _, out, _ = await run_command(made, *words)
            assert r"\u001b]0;title\u009b\u202e" in out, words
            assert out.replace("\n", "").isprintable()


async def test_start_restores_the_replica_counts_from_before_stop() -> None:
    """A service that its file has set to 0 starts only by name."""
    async with cluster() as made, made.client() as client:
        services = (
            a_service("web", replicas=3),
            a_service("spare", replicas=0),
            a_service("agent", mode=GLOBAL),
        )
        await client.apply_project(project_of(*services))

        async def replicas() -> dict[str, int]:
            found = (await client.list_services("shop")).services
            return {each.record.spec.name: each.record.spec.mode.replicas for each in found}

        assert (await run_command(made, "stop", "-p", "shop", "-d"))[0] == 0
        assert (await replicas())["web"] == 0
        assert (await run_command(made, "start", "-p", "shop", "-d"))[0] == 0
        found = await replicas()
        assert (found["web"], found["spare"]) == (3, 0)
        assert (await run_command(made, "start", "shop/spare", "-d"))[0] == 0
        assert (await replicas())["spare"] == 1
        status, _, err = await run_command(made, "start", "shop/web", "-d")
        assert (status, err) == (0, "dray: nothing to start\n")
        assert "there is no service shop/nope" in (await run_command(made, "stop", "shop/nope"))[2]


@pytest.mark.parametrize("resume", ["start", "restart", "up"])
async def test_global_services_and_unfinished_jobs_stop_and_come_back(resume: str) -> None:
    """A job that has finished keeps its result."""
    job = ServiceMode(ServiceModeKind.REPLICATED_JOB, 2)
    everywhere = ServiceMode(ServiceModeKind.GLOBAL_JOB, 0)
    modes = {"agent": GLOBAL, "load": job, "sweep": everywhere}
    project = project_of(*(a_service(name, mode=mode) for name, mode in modes.items()))
    async with cluster() as made, made.client() as client:

        async def scales() -> list[int]:
            return [item.record.spec.scale for item in (await client.list_services()).services]

        await client.apply_project(project)
        assert (await run_command(made, "scale", "shop/agent=0", "-d"))[0] == ExitCode.REFUSED
        assert (await run_command(made, "stop", "-p", "shop", "-d"))[0] == ExitCode.CONVERGED
        assert await scales() == [0, 0, 0]
        if resume == "up":
            await client.apply_project(project)
        else:
            assert (await run_command(made, resume, "-p", "shop", "-d"))[0] == ExitCode.CONVERGED
        assert await scales() == [1, 2, 1]


async def test_stop_leaves_a_job_that_has_finished() -> None:
    """Otherwise the next start would repeat a migration."""
    job = ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(a_service("load", mode=job)))
        verdict = JobVerdict(a_slot(1, "load"), ServiceRevision(1), 0, "")
        await made.write(Put(keys.job_key(verdict.slot), encode(verdict)))
        status, _, err = await run_command(made, "stop", "shop/load")
        assert (status, err) == (ExitCode.CONVERGED, "dray: nothing to stop\n")


async def test_a_repeated_stop_waits_for_containers_that_are_still_stopping() -> None:
    """A script retries after a timeout, and then copies the files of the database."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1, a_slot(1))]})
        made.report(running(a_task(1)))
        made.lead()
        assert (await run_command(made, "stop", "shop/web", "-d"))[0] == ExitCode.CONVERGED
        status, _, err = await run_command(made, "stop", "shop/web", "--timeout", "10ms")
        assert (status, "web: still stopping" in err) == (ExitCode.TIMED_OUT, True)
        await made.assign({1: []})
        status, _, err = await run_command(made, "stop", "shop/web")
        assert (status, err) == (ExitCode.CONVERGED, "dray: nothing to stop\n")


async def test_stopping_a_service_leaves_its_one_off_runs_running() -> None:
    """A service is stopped although somebody runs a command of it, which goes on."""
    clock = ServiceExtensions(schedule="@every 60s")
    job = ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)
    services = (a_service("web"), a_service("dump", mode=job, dray=clock))
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(*services))
        for name in ("web", "web", "dump"):
            await client.run_service("shop", name)

        async def ending() -> list[str]:
            found = [each.record.spec for each in (await client.list_services("shop")).services]
            return [each.name for each in found if each.dray.run and each.dray.run.stopped]

        assert (await run_command(made, "stop", "shop/web", "shop/dump", "-d"))[
            0
        ] == ExitCode.CONVERGED
        found = (await client.get_service("shop", "web")).service
        assert found is not None
        assert found.record.spec.mode.replicas == 0
        assert await ending() == ["dump-run-1"]
        told = (await run_command(made, "stop", "-p", "shop", "-d"))[2]
        assert "`dray stop shop/web-run-1` stops it" in told
        assert (await run_command(made, "stop", "shop/web-run-1"))[0] == ExitCode.CONVERGED
        assert (await run_command(made, "down", "shop/web-run-2", "-d"))[0] == ExitCode.CONVERGED
        assert await ending() == ["dump-run-1", "web-run-1", "web-run-2"]


async def test_start_skips_a_service_that_was_scaled_to_zero_before_the_stop() -> None:
    """It was switched off on purpose, and is named."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(a_service("web", replicas=2), a_service("worker")))
        await client.scale_services("shop", {"worker": 0})
        assert (await run_command(made, "stop", "-p", "shop", "-d"))[0] == ExitCode.CONVERGED
        status, _, err = await run_command(made, "start", "-p", "shop", "-d")
        assert status == ExitCode.CONVERGED
        assert "`dray start shop/worker` starts it" in err
        found = (await client.list_services("shop")).services
        assert [each.record.spec.mode.replicas for each in found] == [2, 0]


async def test_removing_one_service_keeps_the_rest_of_the_project() -> None:
    """The rest of its project stays; the command waits until its containers have ended."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web"), a_service("db")))
        await made.assign({1: [a_task(1, a_slot(1))]})
        made.report(running(a_task(1)))
        made.lead()
        ending = asyncio.create_task(run_command(made, "down", "shop/web"))
        while len((await client.list_services("shop")).services) > 1:
            await asyncio.sleep(0.01)
        assert not ending.done()
        await made.assign({1: []})
        status, out, err = await ending
        assert (status, out) == (0, "shop/web: removed\n")
        assert err in ("", "web: 1 container still stopping\n")
        assert "there is no service shop/web" in (await run_command(made, "down", "shop/web"))[2]
        # No node can be asked for the volumes here, so the service stays.
        assert "cannot find all volumes" in (await run_command(made, "down", "shop/db", "-v"))[2]
        assert len((await client.list_services("shop")).services) == 1


async def test_a_removal_waits_until_the_leader_has_forgotten_the_ended_tasks() -> None:
    """Until then, they count as users of their volumes, which the next command may remove."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web"), a_service("db")))
        task = a_task(1, a_slot(1), stop=True)
        await made.assign({1: [task]})
        made.report(AttemptReport(task.task_id, 1, AttemptState.STOPPED))
        made.lead()
        status, out, _ = await run_command(made, "down", "shop/web", "--timeout", "1s")
        assert (status, out) == (ExitCode.TIMED_OUT, "")


async def test_down_prints_how_many_containers_are_still_stopping_until_its_timeout(
    monkeypatch,
) -> None:
    """Containers have seconds to end, and nobody likes to wait for nothing."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web", replicas=2)))
        await made.assign({1: [a_task(1, a_slot(1)), a_task(2, a_slot(2))]})
        made.report(running(a_task(1)), running(a_task(2)))
        made.lead()
        status, _, _ = await run_command(made, "down", "-p", "shop", "--timeout", "10ms")
        assert status == ExitCode.TIMED_OUT
        shown, show = [], StatusLine.show
        monkeypatch.setattr(StatusLine, "show", lambda *args: shown.append(show(*args)))
        down = asyncio.create_task(run_command(made, "down", "-p", "shop"))
        await until(lambda: shown, DEADLINE_S)
        await made.write(Delete(keys.project_key("shop")))
        _, _, err = await down
        assert err.startswith("project shop: 2 containers still stopping\n")


async def test_port_prints_the_published_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """As `docker compose port` and `docker port` print it."""
    monkeypatch.setattr("dray.cli.commands.port.START_TIMEOUT_S", 0.0)
    ports = (
        a_port(80, 8080),
        replace(a_port(53, 5353), protocol=PortProtocol.UDP, host_ip="::1"),
        replace(a_port(81, 8000), published_end=8010, mode=PublishMode.HOST),
    )
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(a_service("web", ports=ports)))
        assert await run_command(made, "port", "shop/web", "80") == (0, "0.0.0.0:8080\n", "")
        assert await run_command(made, "port", "shop/web", "53/udp") == (0, "[::1]:5353\n", "")
        # Each node chooses one of a range.
        assert await run_command(made, "port", "shop/web", "81") == (0, "0.0.0.0:8000-8010\n", "")
        status, out, _ = await run_command(made, "port", "shop/web")
        assert status == 0
        assert out.startswith("80/tcp -> 0.0.0.0:8080\n53/udp -> [::1]:5353\n")
        status, _, err = await run_command(made, "port", "shop/web", "53")
        assert (status, err) == (1, "dray: port 53/tcp of web is not published\n")
        status, out, _ = await run_command(made, "explain", "shop/web")
        assert "published on every node: 8080->80/tcp, [::1]:5353->53/udp" in out


async def test_events_takes_f_as_a_file_or_as_follow(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a file `-f` names it, as everywhere, in its place; without one it means --follow."""
    files = [folder / name for name in ("first.yaml", "second.yaml", "third.yaml")]
    texts = ("name: shop\nservices: {web: {image: x}}", "name: bank", "x-a: 1")
    for file, text in zip(files, texts, strict=True):
        await asyncio.to_thread(file.write_text, text)
    first, second, third = map(str, files)
    followed: list[str] = []

    async def follow(_given: object, _context: object, project: str, _last: int) -> ExitCode:
        followed.append(project)
        return ExitCode.CONVERGED

    monkeypatch.setattr("dray.cli.commands.events.follow", follow)
    told = [
        Event(number, 60.0, EventKind.SERVICE, EventLevel.INFO, f"{project}/web", "", "changed")
        for number, project in enumerate(("shop", "bank"), start=1)
    ]
    async with cluster() as made, made.client() as client:
        for project in ("shop", "bank"):
            await client.apply_project(project_of(a_service("web"), name=project))
        await made.write(events(*told))
        for words, project in (
            (("-f", first, "-f", third), "shop"),
            (("-f", first, "--file", second), "bank"),
            (("--file", second, "-f", first), "shop"),
        ):
            status, out, err = await run_command(made, "events", *words)
            assert (status, err, followed) == (ExitCode.CONVERGED, "", [])
            assert [line.split()[3] for line in out.splitlines()[1:]] == [f"{project}/web"]
        assert (await run_command(made, "events", "-f"))[0] == ExitCode.CONVERGED
        assert (await run_command(made, "events", "--follow", "-f", first))[0] == ExitCode.CONVERGED
        assert followed == ["", "shop"]


async def test_an_empty_list_of_events_or_volumes_says_that_its_project_is_unknown() -> None:
    """It is no failure: scripts list both before `up` and after `down`."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(a_service("web")))
        for words in (("events", "--warnings"), ("volume", "ls")):
            for project in ("shop", "typo"):
                status, out, err = await run_command(made, *words, "-p", project)
                assert (status, "warning" in out) == (0, False)
                assert err.count("warning: there is no project") == (project == "typo"), words


async def test_following_prints_only_new_matching_events() -> None:
    """Those of before are no news, and others' neither."""
    old, other, new = (
        Event(number, 60.0, EventKind.SERVICE, EventLevel.INFO, subject, "", "changed")
        for number, subject in enumerate(("shop/web", "bank/web", "shop/web.1"), start=1)
    )
    out = io.StringIO()
    async with cluster() as made:
        await made.write(events(old))
        settings = CliSettings(hosts=(made.first.address,), output_format=OutputFormat.JSON)
        given = argparse.Namespace(warnings=False, node="", service="")
        context = Context(settings, out, out)
        following = asyncio.create_task(follow(given, context, "shop", last=1))
        await made.write(events(old, other, new))
        while not out.getvalue():
            await asyncio.sleep(0.01)
        following.cancel()
        await asyncio.wait({following})
    assert json.loads(out.getvalue())["subject"] == "shop/web.1"


async def test_completion_lists_services_and_nodes(folder: Path) -> None:
    """Services of the file here; without one those of the cluster."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await client.apply_project(project_of(a_service("web")))
        assert (await run_command(made, "completion", "services"))[1] == "shop/web\n"
        assert (await run_command(made, "completion", "nodes"))[1] == "n1\nn2\n"
        text = "services: {api: {image: a}, db: {image: b, profiles: [all]}}\n"
        await asyncio.to_thread((folder / "compose.yaml").write_text, text)
        assert (await run_command(made, "completion", "services"))[1] == "api\ndb\n"


async def cut_off(made: Cluster, **memory: object) -> None:
    """Let node n1 be down since time 100."""
    node = replace(made.observed.nodes[node_id(1)], condition=NodeCondition.DOWN)
    nodes = {**made.observed.nodes, node_id(1): replace(node, condition_since_unix_s=100.0)}
    made.observed = replace(made.observed, nodes=nodes)
    made.lead(**memory)


@pytest.mark.parametrize("is_singleton", [False, True])
@pytest.mark.parametrize(
    "command", ["stop -p shop", "scale shop/web=0", "down shop/web", "down -p shop"]
)
async def test_stopping_a_task_on_a_down_node_times_out_unless_it_is_a_singleton(
    command: str, is_singleton: bool
) -> None:
    """The leader gives its task up, but only a singleton is sure to have ended."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        web = a_service("web", dray=ServiceExtensions(singleton=is_singleton))
        await client.apply_project(project_of(web, a_service("spare", replicas=0)))
        await made.assign({1: [a_task(1, a_slot(1))]})
        made.report(running(a_task(1)))
        await cut_off(made, tasks=made.first.app.states.current().task_index)
        revision = made.first.mirror.snapshot.revision
        stopping = asyncio.create_task(run_command(made, *command.split()))
        await made.first.mirror.wait_changed(revision)
        await made.assign({1: []})
        if command == "down -p shop":
            await made.write(Delete(keys.project_key("shop")))
        status, _, err = await stopping
        assert status == (ExitCode.CONVERGED if is_singleton else ExitCode.TIMED_OUT)
        assert ("web.1 may still run on node n1, which is down" in err) != is_singleton


@pytest.mark.parametrize(
    ("ended_unix_s", "expected"), [(50.0, ExitCode.CONVERGED), (101.0, ExitCode.TIMED_OUT)]
)
async def test_stop_fails_while_a_replaced_task_may_still_run_on_a_down_node(
    ended_unix_s: float, expected: ExitCode
) -> None:
    """So does a second stop. A task that ended before its node went down does not count."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        task = a_task(1)
        report = AttemptReport(task.task_id, 1, AttemptState.STOPPED, since_unix_s=ended_unix_s)
        past = Task(task.slot, SlotState.STOPPING, task.task_id, node_id(1), observed=report)
        await cut_off(made, replaced_tasks={a_key("web"): (replace(past, is_replaced=True),)})
        for _ in range(2):
            assert (await run_command(made, "stop", "shop/web"))[0] == expected


async def test_start_times_out_while_the_services_only_node_is_down() -> None:
    """There is nothing to start, but a script that goes on would find no service."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1, a_slot(1))]})
        made.report(running(a_task(1)))
        await cut_off(made)
        assert (await run_command(made, "start", "shop/web", "--timeout", "1"))[
            0
        ] == ExitCode.TIMED_OUT


async def test_a_stop_of_a_project_suspends_its_schedules() -> None:
    """It ends scheduled runs and waits for them; `dray start` resumes the schedule."""
    job = ServiceMode(ServiceModeKind.REPLICATED_JOB, 2)
    dump = a_service("dump", mode=job, dray=ServiceExtensions(schedule="@every 60s"))
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web"), dump))
        key = a_key("dump-run-1")
        run = build_run_service(
            made.first.mirror.snapshot.services[a_key("dump")], JobRun("dump", 1, 60), 60
        )
        await made.write(Put(keys.service_key(key), encode(run)))
        await made.assign({1: [a_task(1, a_slot(1, "dump-run-1"))]})
        status, _, err = await run_command(made, "stop", "-p", "shop", "--timeout", "1")
        assert (status, "dump-run-1" in err) == (ExitCode.TIMED_OUT, True)
        assert made.first.mirror.snapshot.services[key].spec.dray.run.stopped
        assert (await client.list_jobs("shop")).jobs[0].next_unix_s == 0
        await made.assign({1: []})
        assert (await run_command(made, "stop", "-p", "shop"))[0] == ExitCode.CONVERGED
        assert (await run_command(made, "start", "-p", "shop", "-d"))[0] == ExitCode.CONVERGED
        assert made.first.mirror.snapshot.services[a_key("dump")].spec == dump
        assert "`dray scale shop/dump=0`" in (await run_command(made, "stop", "shop/dump", "-d"))[2]
        assert (await client.list_jobs("shop")).jobs[0].next_unix_s > 0


@pytest.mark.parametrize("command", ["restart shop/web", "scale shop/web=2", "start shop/web"])
async def test_restart_scale_and_start_fail_when_a_job_dependency_has_failed(
    command: str,
) -> None:
    """The service would wait for it forever."""
    migrate = a_service("migrate", mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1))
    needs = (Dependency("migrate", DependencyCondition.COMPLETED),)
    web = replace(a_service("web", replicas=int(command != "start shop/web")), depends_on=needs)
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(web, migrate))
        verdict = JobVerdict(a_slot(1, "migrate"), ServiceRevision(1), 1, "")
        await made.write(Put(keys.job_key(verdict.slot), encode(verdict)))
        made.lead(
            planning_notes={
                "shop/web": (reasons.DependencyWait("migrate", reasons.Awaited.COMPLETION),)
            }
        )
        status, _, err = await run_command(made, *command.split(), "--timeout", "60")
        assert status == ExitCode.REFUSED
        assert "shop/migrate has failed" in err
