"""Command helpers parse targets, select services, format output and handle archives."""

from __future__ import annotations

import argparse
import io
import os
import sys
import tarfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from dray.cli.app import main
from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.base.targets import ServiceTarget, parse_services, parse_target
from dray.cli.commands.cp import _parse_remote_path
from dray.cli.commands.exec import _build_exec_request
from dray.cli.parser.builder import build_parser
from dray.cli.terminal.status_line import StatusLine
from dray.cli.terminal.top import render_top_screen
from dray.cli.views.changes import update_batch_lines
from dray.cli.views.log_lines import LogLineFormatter
from dray.cli.views.status_and_explain import ExplainView, scaling_lines
from dray.cli.views.tasks import container_ids
from dray.cli.views.text import format_age, format_cpu_millis, format_timestamp
from dray.cli.views.top_state import TopState
from dray.cli.workflows.storage.file_copy import TarStream, unpack_archive
from dray.compose import Loaded, LoadRequest, load
from dray.deploy.deployment import (
    _format_position,
    apply_scale_overrides,
    select_services,
)
from dray.errors import AlreadyExists, FailedPrecondition, NotFound, UsageError
from dray.files import DiskFiles
from dray.model import (
    AttemptState,
    Dependency,
    NodeCondition,
    ProjectSpec,
    ServiceMode,
    ServiceModeKind,
)
from dray.units import format_size
from dray.views import (
    ChangeKind,
    ExplainServiceResponse,
    LogLine,
    ObjectChange,
    PendingExplanation,
    ScalingWish,
    ServiceChange,
    ServiceScaling,
    SlotState,
    TaskTarget,
)
from dray.views.text import pluralize
from tests.support.builders import a_service, a_slot, task_id
from tests.unit.cli.views.builders import NOW_S, a_node_view, a_service_view, a_task_view


def _given(project: str | None = None, files: list[str] | None = None) -> argparse.Namespace:
    return argparse.Namespace(
        project_name=project, files=files, project_directory=None, env_files=None
    )


def _context(**environment: str) -> Context:
    return Context(
        CliSettings(environment=tuple(sorted(environment.items()))), sys.stdout, sys.stderr
    )


@pytest.mark.parametrize(
    ("text", "project", "meant"),
    [
        ("shop/web", None, ServiceTarget("shop", "web")),
        ("shop/web.2", None, ServiceTarget("shop", "web", 2)),
        ("web.12", "shop", ServiceTarget("shop", "web", 12)),
        ("my.web", "shop", ServiceTarget("shop", "my.web")),
        ("other/web", "shop", ServiceTarget("other", "web")),
    ],
)
def test_a_target_without_a_project_takes_it_from_the_flag(
    text: str, project: str | None, meant: ServiceTarget
) -> None:
    """A name in full wins; what it lacks comes from -p."""
    assert parse_target(text, _given(project), _context()) == meant


def test_service_arguments_from_two_projects_are_a_usage_error() -> None:
    """Each may be named in full; several projects at once are a mistake."""
    found = parse_services(["shop/web", "db"], _given("shop"), _context())
    assert found == ("shop", ["web", "db"])
    assert parse_services([], _given("shop"), _context()) == ("shop", [])
    with pytest.raises(UsageError, match="services of 2 projects at once"):
        parse_services(["shop/web", "other/db"], _given(), _context())


def test_the_project_name_comes_from_compose_project_name_or_the_file(tmp_path: Path) -> None:
    """As with Compose: the variable, then the file's own name."""
    assert parse_target("web", _given(), _context(COMPOSE_PROJECT_NAME="shop")) == ServiceTarget(
        "shop", "web"
    )
    file = tmp_path / "compose.yaml"
    file.write_text("name: mine\nservices: {web: {image: x}}\n")
    assert parse_target("web", _given(files=[str(file)]), _context()) == ServiceTarget(
        "mine", "web"
    )


@pytest.mark.parametrize("text", ["", "shop/", "/web"])
def test_an_empty_project_or_service_in_a_target_is_a_usage_error(text: str) -> None:
    """The message shows the form."""
    with pytest.raises(UsageError, match="does not name a service"):
        parse_target(text, _given("shop"), _context())


def test_selected_services_include_their_dependencies() -> None:
    """Named services, those they depend on, and nothing else."""
    import dataclasses

    web = dataclasses.replace(a_service("web"), depends_on=(Dependency("db"),))
    project = ProjectSpec("shop", (a_service("db"), a_service("job"), web))
    assert [each.name for each in select_services(project, ["web"]).services] == ["db", "web"]
    with pytest.raises(UsageError, match="no service 'nope' in project shop"):
        select_services(project, ["nope"])
    (alone,) = select_services(project, ["web"], with_dependencies=False).services
    assert alone == web
    step = a_service("web-pre-start-1")
    web = dataclasses.replace(web, depends_on=(*web.depends_on, Dependency(step.name)))
    project = ProjectSpec("shop", (a_service("db"), web, step))
    assert select_services(project, ["web"], with_dependencies=False).services == (web, step)


def test_the_scale_flag_overrides_replicas_in_the_file() -> None:
    """`up --scale` overrides the file, where there is such a number."""
    import dataclasses

    everywhere = dataclasses.replace(a_service("all"), mode=ServiceMode(ServiceModeKind.GLOBAL))
    project = ProjectSpec("shop", (everywhere, a_service("db"), a_service("web")))
    found = apply_scale_overrides(project, {"web": 5}).services
    assert [each.mode.replicas for each in found[1:]] == [project.services[1].mode.replicas, 5]
    assert apply_scale_overrides(project, {}) == project
    with pytest.raises(UsageError, match="no service 'nope' in project shop"):
        apply_scale_overrides(project, {"nope": 1})
    with pytest.raises(UsageError, match="service all is global"):
        apply_scale_overrides(project, {"all": 1})


@pytest.mark.parametrize(
    ("flags", "detach"), [(["-d"], True), (["-d", "--wait"], False), (["--wait", "-d"], False)]
)
def test_detached_up_waits_with_the_wait_flag(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: list[str], *, detach: bool
) -> None:
    """`up -d --wait` is how scripts ask for an honest exit status, and for their own numbers."""
    file = tmp_path / "compose.yaml"
    file.write_text("name: shop\nservices: {db: {image: x}, web: {image: x, depends_on: [db]}}\n")
    applied: list[tuple[bool, list[tuple[str, int]]]] = []

    async def apply(given: argparse.Namespace, _context: Context, deployment: Any, _: Any) -> int:
        services = [(each.name, each.mode.replicas) for each in deployment.loaded.project.services]
        applied.append((given.detach, services))
        return 0

    async def get_project(*_: Any, **__: Any) -> None:
        raise NotFound("there is no such project")

    monkeypatch.setattr("dray.client.Client.get_project", get_project)
    monkeypatch.setattr("dray.cli.commands.up._apply", apply)
    chosen = ["--no-deps", "--scale", "web=3", "web"]
    assert main(["up", "-f", str(file), *flags, *chosen], {"DRAY_HOST": "127.0.0.1"}) == 0
    assert applied == [(detach, [("web", 3)])]


def test_container_ids_include_exited_containers_only_on_request() -> None:
    """`docker exec $(dray ps -q web)` gets what runs; with -a all that are known."""
    import dataclasses

    tasks = []
    for number, state in enumerate(
        (AttemptState.CREATING, AttemptState.RUNNING, AttemptState.FAILED)
    ):
        task = a_task_view(number + 1)
        assert task.observed
        container_id = "" if state is AttemptState.CREATING else f"c{number}"
        report = dataclasses.replace(task.observed, state=state, container_id=container_id)
        tasks.append(dataclasses.replace(task, observed=report))
    tasks.append(dataclasses.replace(tasks[0], observed=None))
    assert container_ids(tasks, with_ended=False) == ["c1"]
    assert container_ids(tasks, with_ended=True) == ["c1", "c2"]


def test_ps_quiet_without_a_project_is_a_usage_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """They go to commands that end containers: where none is meant, nothing is listed."""
    monkeypatch.chdir(tmp_path)
    assert main(["ps", "-q"], {}) == 2
    assert "cannot determine the project:" in capsys.readouterr().err


def test_the_exec_index_flag_equals_a_replica_suffix() -> None:
    """`exec --index 2 web` is `exec web.2`."""
    for arguments in (["--index", "2", "shop/web"], ["shop/web.2"]):
        given, _ = build_parser().parse_known_args(["exec", *arguments, "ls"])
        assert _build_exec_request(given, _context(), has_tty=False).target == TaskTarget(
            None, "shop", "web", 2
        )


def _line(text: bytes, *, is_partial: bool = False, number: int = 1) -> LogLine:
    return LogLine(
        task_id(number), a_slot(number), 1, 1_700_000_000_000_000_000, None, text, is_partial
    )


def test_log_lines_get_a_prefix_or_timestamp_and_partial_lines_are_joined() -> None:
    """Parts of one line follow one another; bytes that are no text do not stop it."""
    printer = LogLineFormatter(has_prefix=True, has_time=False, is_color=False)
    assert printer.format_line(_line(b"one")) == "web.1        | one\n"
    assert printer.format_line(_line(b"lo", is_partial=True)) == "web.1        | lo"
    assert printer.format_line(_line(b"ng")) == "ng\n"
    assert printer.format_line(_line(b"\xff")) == "web.1        | �\n"
    half, rest = "é".encode()[:1], "é".encode()[1:]
    cut = printer.format_line(_line(half, is_partial=True)) + printer.format_line(_line(rest))
    assert cut == "web.1        | é\n"
    last = printer.format_line(_line(b"fatal", is_partial=True)) + printer.format_line(
        _line(b"hi", number=2)
    )
    assert last == "web.1        | fatal\nweb.2        | hi\n"
    timed = LogLineFormatter(has_prefix=False, has_time=True, is_color=True)
    assert timed.format_line(_line(b"one")) == "2023-11-14T22:13:20.000Z one\n"


def test_sizes_and_cpu_amounts_are_formatted_compactly() -> None:
    """Amounts are short and exact enough."""
    assert [format_size(size) for size in (0, 999, 1024, 10 * 1024**2, 3 * 1024**4)] == [
        "0 B",
        "999 B",
        "1.0 KiB",
        "10.0 MiB",
        "3.0 TiB",
    ]
    assert [format_cpu_millis(millis) for millis in (0, 500, 1000, 1250)] == [
        "0",
        "0.5",
        "1",
        "1.25",
    ]
    assert [format_age(NOW_S - passed_s, NOW_S) for passed_s in (0.2, 59, 61, 7200, 90_000)] == [
        "0 s",
        "59 s",
        "1 min",
        "2 h",
        "1 d",
    ]
    assert (format_timestamp(0), format_age(0, NOW_S)) == ("", "")


def test_top_lists_unhealthy_nodes_and_tasks_first() -> None:
    """Nodes that are not ready and tasks that do not run come first, then the busiest."""
    state = TopState()
    tasks = [
        a_task_view(1, cpu_millis=100),
        a_task_view(2, cpu_millis=900),
        a_task_view(3, state=SlotState.FAILED),
    ]
    nodes = [a_node_view(1), a_node_view(2, condition=NodeCondition.DOWN)]
    state.apply_changes(
        [*(ObjectChange(task=task) for task in tasks), *(ObjectChange(node=n) for n in nodes)]
    )
    assert [row[0] for row in state.tasks_table(9, NOW_S).rows] == [
        "shop/web.3",
        "shop/web.2",
        "shop/web.1",
    ]
    assert [row[0] for row in state.nodes_table(9).rows] == ["n2", "n1"]
    shown = io.StringIO()
    Console(file=shown, width=100).print(render_top_screen(state, 100, NOW_S))
    assert "shop/web.3  failed" in shown.getvalue()
    assert state.usage_summary_line().startswith("CPU █████░░░░░ 2 of 4   memory ")
    assert state.status_summary_line() == "1 of 2 nodes ready · 1 failed, 2 running"
    state.apply_changes([ObjectChange(is_deleted=True, task=tasks[0])])
    successor = replace(tasks[1], task_id=task_id(4))
    state.apply_changes(
        [ObjectChange(task=successor), ObjectChange(is_deleted=True, task=tasks[1])]
    )
    assert len(state.tasks_table(9, NOW_S).rows) == 2
    state.apply_changes([], is_reset=True)
    assert state.status_summary_line() == "0 of 0 nodes ready · no tasks"


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("web:/srv", ("web", "/srv")),
        ("shop/web.1:/srv/", ("shop/web.1", "/srv/")),
        ("./web:/srv", None),
        ("/srv/a:b", None),
        ("file", None),
        ("web:srv", None),
    ],
)
def test_cp_distinguishes_container_paths_from_local_paths(
    text: str, place: tuple[str, str] | None
) -> None:
    """An absolute path after a name is; all else is a file here."""
    assert _parse_remote_path(text) == place


async def _archive(source: Path, entry: str) -> tuple[io.BytesIO, int]:
    file = io.BytesIO()
    archive = TarStream(source, entry, follow_links=False)
    async for piece in archive.iter_chunks():
        file.write(piece)
    file.seek(0)
    return file, archive.content_bytes


async def test_a_directory_is_packed_and_unpacked_under_another_name(tmp_path: Path) -> None:
    """What comes out is what went in, under the name that was asked for."""
    import asyncio

    def make() -> None:
        (tmp_path / "a" / "b").mkdir(parents=True)
        (tmp_path / "a" / "b" / "c").write_bytes(b"x" * 200_000)

    await asyncio.to_thread(make)
    file, content_bytes = await _archive(tmp_path / "a", "a")
    assert content_bytes == 200_000, "what is told is the content, not what tar makes of it"
    copied = await asyncio.to_thread(unpack_archive, file, tmp_path / "d", keep_owner=False)
    assert copied == 200_000
    read = await asyncio.to_thread((tmp_path / "d" / "b" / "c").read_bytes)
    assert read == b"x" * 200_000


def _link(name: str, target: str) -> tarfile.TarInfo:
    info = tarfile.TarInfo(name)
    info.type, info.linkname = tarfile.SYMTYPE, target
    return info


@pytest.mark.parametrize(
    "members",
    [
        [tarfile.TarInfo("a"), tarfile.TarInfo("../evil")],
        [tarfile.TarInfo("a"), tarfile.TarInfo("b/../../evil")],
        [_link("a", ".."), tarfile.TarInfo("a/evil")],
    ],
    ids=["above", "around", "through a link"],
)
def test_an_archive_cannot_write_outside_its_destination(
    tmp_path: Path, members: list[tarfile.TarInfo]
) -> None:
    """A path that leaves the place is refused, also one through a link."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        for member in members:
            archive.addfile(member)
    file.seek(0)
    inside = tmp_path / "inside"
    inside.mkdir()
    with pytest.raises(FailedPrecondition, match="outside of"):
        unpack_archive(file, inside, keep_owner=False)
    assert not (tmp_path / "evil").exists()


def test_unpacking_replaces_a_local_link_instead_of_following_it(tmp_path: Path) -> None:
    """A link that an earlier copy has left does not lead elsewhere; `FOLDER/.` is the folder."""
    other, inside = tmp_path / "other", tmp_path / "inside"
    other.write_text("mine")
    inside.mkdir()
    (inside / "log").symlink_to(other)
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        folder = tarfile.TarInfo("./")
        folder.type = tarfile.DIRTYPE
        archive.addfile(folder)
        entry = tarfile.TarInfo("./log")
        entry.size = 5
        archive.addfile(entry, io.BytesIO(b"theirs"))
    file.seek(0)
    unpack_archive(file, inside, keep_owner=False)
    assert (other.read_text(), (inside / "log").read_text()) == ("mine", "their")


def test_an_explanation_lists_every_problem_once() -> None:
    """What neither waits nor restarts, and is not well, is told as well; nothing twice."""
    problem = "not published on node n1: port 80/tcp is taken by another program"
    service = a_service_view(problems=(problem,))
    lines = ExplainView(ExplainServiceResponse(service=service)).lines()
    assert lines == ["shop/web: 0 of 1 running, 1 starting", problem]


def test_explain_prints_a_pending_slots_reason_and_suggestion_only_once() -> None:
    """The problem of the service is that of its slots: what is in the way, and what would help."""
    change = "n1 comes closest: it has 1 of 2 CPUs free; deploy.replicas: 1 would fit"
    summary = "web was refused by the only node: CPU (1)"
    pending = PendingExplanation((a_slot(1),), summary, (), (), change)
    service = a_service_view(problems=(f"{pending.summary}. {change}",))
    lines = ExplainView(ExplainServiceResponse(service=service, pending=(pending,))).lines()
    assert lines == [
        "shop/web: 0 of 1 running, 1 starting",
        f"web.1: {pending.summary}",
        f"    {change}",
    ]


@pytest.mark.parametrize(
    ("field", "line"),
    [
        ("services.web.networks.back.ipv4_address", 5),
        ("services.web.ports", 3),
        ("services.nope.ports", 2),
        ("labels", 0),
        ("", 0),
    ],
)
def test_a_cluster_refusal_is_reported_with_its_file_position(
    tmp_path: Path, field: str, line: int
) -> None:
    """Only the cluster knows who else has an address, and only the file where it is written."""
    file = tmp_path / "compose.yaml"
    file.write_text(
        "name: shop\nservices:\n  web:\n    image: web:1\n"
        "    networks: {back: {ipv4_address: 10.5.0.9}}\n"
        "networks: {back: {ipam: {config: [{subnet: 10.5.0.0/24}]}}}\n"
    )
    loaded = load(LoadRequest((str(file),)), DiskFiles())
    assert isinstance(loaded, Loaded)
    error = AlreadyExists("it is taken", hint="take another", context={"field": field})
    error.message = _format_position(loaded, field) + error.message
    place = f"{file}:{line}:" if line else "it is taken"
    assert str(error).startswith(place)
    assert str(error).endswith("it is taken (take another)")


def test_nouns_are_pluralized_by_count() -> None:
    """One of them is not several."""
    assert [pluralize(number, "task") for number in (0, 1, 2)] == ["0 tasks", "1 task", "2 tasks"]


def test_a_dot_number_suffix_is_part_of_the_service_name_where_slots_do_not_apply() -> None:
    """`scale web.2=0` is not about all of `web`; a service may be called so."""
    given = argparse.Namespace(project_name="shop", files=None)
    context = Context(CliSettings.load({}, {}), io.StringIO(), io.StringIO())
    assert parse_target("web.2", given, context) == ServiceTarget("shop", "web", 2)
    assert parse_target("web.2", given, context, has_slot=False) == ServiceTarget("shop", "web.2")
    assert parse_services(["db.15"], given, context) == ("shop", ["db.15"])


def test_a_plan_says_how_many_tasks_an_update_replaces() -> None:
    """The leader tells the first step only."""
    specs = (a_service("web", replicas=4), a_service("db"), a_service("new", replicas=4))
    replaced = [ServiceChange(name, ChangeKind.REPLACED) for name in ("web", "db")]
    changes = [*replaced, ServiceChange("new", ChangeKind.CREATED)]
    lines = update_batch_lines(ProjectSpec("shop", specs), changes)
    assert lines == ["web: all 4 tasks are replaced, 1 at a time; first:"]


def test_a_status_line_is_redrawn_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a pipe each text is a line, told once."""
    size = os.terminal_size((12, 24))
    monkeypatch.setattr("os.get_terminal_size", lambda _: size)

    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

        def fileno(self) -> int:
            return 2

    shown = []
    for stream in (io.StringIO(), Terminal()):
        with StatusLine(stream) as line:
            for text in ("2 containers left", "2 containers left", "1 left"):
                line.show(text)
        shown.append(stream.getvalue())
    anew = "\r\x1b[K"
    assert shown == ["2 containers left\n1 left\n", f"{anew}2 container{anew}1 left{anew}"]


def test_an_explanation_shows_autoscaling_targets_and_reasons() -> None:
    """With each target's numbers, and why it has more replicas than they ask for."""
    wishes = (
        ScalingWish("cpu_percent", 70, 35.25, 3),
        ScalingWish("memory_percent", 80, problem="no replica has been ready for long enough"),
    )
    head = "scaled automatically, 2 to 10 replicas"
    late = "it shrinks when its load has needed fewer for 5 minutes"
    assert scaling_lines(ServiceScaling(2, 10, 5, 5, wishes[:1]), 5)[0] == f"{head}; {late}"
    assert scaling_lines(ServiceScaling(2, 10, 5, 5, wishes), 5) == [
        head,
        "    cpu_percent: 35.25 for each replica, the target is 70: recommends 3 replicas",
        "    memory_percent: unknown, as no replica has been ready for long enough; it "
        "is not scaled down meanwhile",
    ]
    assert scaling_lines(None, 5) == []
