"""`dray compose` reads Compose's flags, waits as Compose does, and prints its lists."""

import argparse
import json
from dataclasses import replace

import pytest

from dray.cli.app import main
from dray.cli.commands.compose import build_command_parser
from dray.cli.parser.compose_syntax import parse_compose_words
from dray.cli.views.compose.containers import PS_HEADINGS, PS_TABLE, build_ps_row, list_containers
from dray.cli.views.compose.events import EventTracker
from dray.cli.views.compose.formats import format_duration, format_rows, format_size
from dray.compose import Build
from dray.deploy.images.build_command import make_build_command, override_build
from dray.errors import UsageError
from dray.images import MISSING_BUILD_TEXT, imported_reference, sent_reference, strip_content_tag
from dray.model import (
    AttemptReport,
    AttemptState,
    Dependency,
    DependencyCondition,
    Health,
    ProjectSpec,
    ServiceMode,
    ServiceModeKind,
)
from dray.scheduler.features.projects.pipeline.core.recreation import (
    hold_idle_services,
    keep_deployed_services,
    list_scaled_up,
)
from dray.views import ObjectChange, RolloutState, SlotState, Task, WaitGoal, WaitOutcome
from tests.support.builders import a_record, a_service, a_slot, task_id
from tests.support.waits import FedTracker
from tests.unit.cli.views.builders import a_service_view


def a_task_view(service="web", state=SlotState.RUNNING, attempt=AttemptState.RUNNING, **fields):
    """Return the task of a first replica, whose container started at second 100."""
    number = fields.pop("number", 1)
    report = AttemptReport(task_id(number), 1, attempt, container_id=f"{number}" * 64)
    report = replace(report, started_unix_s=100.0, since_unix_s=100.0, **fields.pop("report", {}))
    fields.setdefault("runs_revision", 1)
    return Task(a_slot(1, service), state, task_id(number), observed=report, **fields)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("stop --timeout 3 web", {"stop_timeout": 3, "services": ["web"]}),
        ("up web -d=true db --build=false", {"detach": True, "services": ["web", "db"]}),
        ("logs -f --tail -1 web", {"follow": True, "tail": "-1"}),
        ("logs", {"tail": "all"}),
        ("run -p 80 --entrypoint -x web ls -p", {"publish": ["80"], "command": ["ls", "-p"]}),
        ("exec -Te A=1 -i=false db psql -h x", {"env": ["A=1"], "has_stdin": False}),
        ("exec --tty=false db ls --all=false", {"no_tty": True, "command": ["ls", "--all=false"]}),
        ("ps --orphans=0 --format json", {"with_orphans": False, "template": "json"}),
        ("rm -sfv web", {"stop": True, "force": True, "volumes": True}),
        ("build --parallel --force-rm -m 1g --progress plain web", {"services": ["web"]}),
        ("down --volume", {"volumes": True}),
        ("run --volumes a:/a -v b:/b web", {"volumes": ["a:/a", "b:/b"]}),
    ],
)
def test_flags_have_the_spelling_and_meaning_of_compose(line, expected):
    """Also where dray's own command gives the same flag another meaning."""
    verb, *words = line.split()
    args = argparse.Namespace()
    assert parse_compose_words(build_command_parser(verb), words, args) == []
    assert {name: getattr(args, name) for name in expected} == expected


@pytest.mark.parametrize(
    "line",
    ["attach web", "export web", "up --nope", "up -d=maybe", "run", "--dry-run stop", "scale"],
)
def test_a_wrong_command_line_exits_with_1(line, capsys):
    """In particular, `run` never starts the daemons, and `export` hands no project back."""
    assert main(["compose", *line.split()], {}) == 1
    assert capsys.readouterr().err.count("\n") == 1


def test_the_flags_before_the_command_select_the_project(tmp_path, capsys):
    """They add up with those after it."""
    (tmp_path / "a.yml").write_text("services: {web: {image: '${IMAGE}', profiles: [p]}}")
    (tmp_path / "b.yml").write_text("services: {db: {image: db}}")
    (tmp_path / "env").write_text("IMAGE=web:2")
    before = f"-f {tmp_path}/a.yml --env-file {tmp_path}/env --profile p -p shop --ansi never"
    assert (
        main(["compose", *before.split(), "config", "-f", f"{tmp_path}/b.yml", "--images"], {}) == 0
    )
    assert sorted(capsys.readouterr().out.split()) == ["db", "web:2"]


def wait(services, tasks, **options):
    """Return the outcome of a wait with Compose's meaning."""
    wanted = {service.record.spec.name: service.record.revision for service in services}
    progress = FedTracker(wanted, **{"goal": WaitGoal.STARTED, **options})
    progress.apply_changes([ObjectChange(service=service) for service in services])
    progress.apply_changes([ObjectChange(task=task) for task in tasks])
    return progress.outcome()


def test_a_first_deployment_ends_when_its_containers_have_started():
    """It waits neither for `monitor` nor for a health check, unless `--wait` asks for that."""
    web, task = a_service_view(state=SlotState.RUNNING), a_task_view()
    assert wait([web], [task]) is WaitOutcome.CONVERGED
    assert wait([web], [task], goal=WaitGoal.HEALTHY) is WaitOutcome.PENDING
    assert wait([replace(web, unpublished_nodes=1)], [task]) is WaitOutcome.PENDING
    rejected = a_task_view(state=SlotState.FAILED, attempt=AttemptState.REJECTED)
    assert wait([replace(web, failed=1)], [rejected]) is WaitOutcome.FAILED


@pytest.mark.parametrize(("health", "count"), [(Health.STARTING, 1), (Health.HEALTHY, 2)])
def test_a_container_that_is_not_ready_yet_causes_no_warning(health, count):
    """Cron would mail it after every start. The service's other problems are still printed."""
    web = replace(a_service_view(state=SlotState.RUNNING), problems=("waits", "no certificate"))
    progress = FedTracker({"web": web.record.revision}, goal=WaitGoal.STARTED)
    task = a_task_view(report={"health": health}, reason="waits")
    progress.apply_changes([ObjectChange(service=web), ObjectChange(task=task)])
    assert (progress.outcome(), len(progress.warning_lines())) == (WaitOutcome.CONVERGED, count)
    assert progress.warning_lines()[-1] == "web: no certificate"


def test_an_update_is_awaited_until_it_can_no_longer_be_rolled_back():
    """Neither the old container nor a new one that has just started ends the wait."""
    web = a_service_view(revision=2, state=SlotState.RUNNING)
    old, new = a_task_view(), a_task_view(runs_revision=2)
    assert wait([web], [old]) is WaitOutcome.PENDING
    assert wait([web], [new], replaced={"web"}) is WaitOutcome.PENDING
    for state, outcome in (
        (RolloutState.RUNNING, WaitOutcome.PENDING),
        (RolloutState.ROLLED_BACK, WaitOutcome.ROLLED_BACK),
    ):
        updating = a_service_view(revision=2, state=SlotState.RUNNING, rollout=state)
        assert wait([updating], [new]) is outcome


@pytest.mark.parametrize(
    ("condition", "state", "outcome"),
    [
        (DependencyCondition.HEALTHY, SlotState.RUNNING, WaitOutcome.PENDING),
        (DependencyCondition.HEALTHY, SlotState.UNHEALTHY, WaitOutcome.NOT_READY),
        (DependencyCondition.COMPLETED, SlotState.FAILED, WaitOutcome.NOT_READY),
    ],
)
def test_a_dependency_that_fails_ends_the_wait_at_once(condition, state, outcome):
    """The cluster would go on trying until the command's timeout."""
    web = a_service_view(state=SlotState.PENDING)
    spec = replace(web.record.spec, depends_on=(Dependency("db", condition),))
    services = [replace(web, record=a_record(spec)), a_service_view("db", state=state)]
    assert wait(services, [a_task_view("db", state)]) is outcome


@pytest.mark.parametrize(
    ("goal", "began_s", "reason", "outcome"),
    [
        (WaitGoal.STARTED, 99.0, MISSING_BUILD_TEXT, WaitOutcome.NOT_READY),
        (WaitGoal.HEALTHY, 99.0, MISSING_BUILD_TEXT, WaitOutcome.NOT_READY),
        (WaitGoal.STARTED, 101.0, MISSING_BUILD_TEXT, WaitOutcome.PENDING),
        (WaitGoal.STARTED, 99.0, "connection refused", WaitOutcome.PENDING),
    ],
)
def test_a_build_that_no_node_has_ends_the_wait(goal, began_s, reason, outcome):
    """A failure from before the command does not: the user may have brought the image back."""
    web = a_service_view(state=SlotState.PENDING)
    progress = FedTracker({"web": web.record.revision}, goal=goal)
    progress.apply_changes([ObjectChange(service=web)], began_s)
    task = a_task_view(state=SlotState.FAILED, attempt=AttemptState.REJECTED, reason=reason)
    progress.apply_changes([ObjectChange(task=task)], 102.0)
    assert progress.outcome() is outcome


def test_each_replica_is_one_container():
    """During an update it is the one that serves, and after a stop the last one."""
    old, new = a_task_view(), a_task_view(number=2, state=SlotState.STARTING)
    (container,) = list_containers([a_record()], [new, old])
    assert (container.name, container.container_id) == ("shop-web-1", "1" * 64)
    stopped = replace(a_record(a_service(replicas=0), revision=2), stopped_replicas=2)
    containers = list_containers([stopped], [replace(old, is_replaced=True)])
    assert [(c.state, c.container_id[:1]) for c in containers] == [("exited", "1"), ("exited", "")]


def test_ps_applies_dockers_formats():
    """A container whose node does not report is not shown as up."""
    tasks = [a_task_view(report={"health": Health.HEALTHY}), a_task_view("db", SlotState.UNKNOWN)]
    containers = list_containers([a_record(), a_record(a_service("db"))], tasks)
    rows = [build_ps_row(container, 190.0, is_truncated=True) for container in containers]

    def show(form):
        return format_rows(rows, form, PS_TABLE, PS_HEADINGS)

    assert show("{{.Status}}") == ["Unknown", "Up About a minute (healthy)"]
    assert show(r"table {{.Service}}\t{{.ID}}")[::2] == [
        "SERVICE   CONTAINER ID",
        "web       " + "1" * 12,
    ]
    assert show("{{json .}}") == show("json")
    assert show('{{.Label "com.docker.compose.service"}}{{.Label "absent"}}') == ["db", "web"]
    rows[1] |= {"Publishers": [{"TargetPort": 80}, {"TargetPort": 443}]}
    assert show("{{range .Publishers}}{{.TargetPort}} {{end}}") == ["", "80 443 "]
    assert show("{{json .Publishers}}")[1] == '[{"TargetPort":80},{"TargetPort":443}]'
    assert json.loads(show("json")[1])["Health"] == "healthy"
    assert show("")[0].split() == [
        "NAME",
        "IMAGE",
        "COMMAND",
        "SERVICE",
        "CREATED",
        "STATUS",
        "PORTS",
    ]
    for form in ("{{.Nope}}", "{{", "{{pad .Name 1}}", "{{pad .Name 0 999999999}}"):
        with pytest.raises(UsageError, match="--format"):
            show(form)


def test_ps_lists_the_ports_that_are_only_exposed():
    """They have no address."""
    task = replace(a_service().task, expose=("5432", "53/udp", "1-9"))
    record = a_record(replace(a_service(), task=task))
    (container,) = list_containers([record], [a_task_view()])
    assert build_ps_row(container, 190.0, is_truncated=True)["Ports"] == "53/udp, 5432/tcp"


def test_sizes_and_durations_are_written_as_docker_does():
    """Scripts compare these texts."""
    seconds = (0.5, 1, 59, 3_600, 47 * 3_600, 20 * 86_400)
    assert list(map(format_duration, seconds)) == [
        *("Less than a second", "1 second", "59 seconds", "About an hour", "47 hours", "2 weeks")
    ]
    assert (format_size(4_261_550), format_size(1_179_648, is_binary=True)) == (
        "4.26MB",
        "1.125MiB",
    )


def test_events_follow_from_the_reports_of_a_task():
    """Each is printed once, also if the exit between two attempts was never reported."""
    tracker = EventTracker()
    healthy = a_task_view(report={"health": Health.HEALTHY})
    second = replace(healthy, observed=replace(healthy.observed, attempt=2))
    steps = [
        (a_task_view(), False),
        (healthy, False),
        (healthy, False),
        (second, False),
        (second, True),
    ]
    actions = [[e.action for e in tracker.observe(t, 1.0, is_gone=gone)] for t, gone in steps]
    assert actions == [["start"], ["health_status: healthy"], [], ["die", "start"], ["stop", "die"]]


def test_no_start_holds_only_the_services_that_do_not_run():
    """A service that runs is never stopped for it, and a new job waits for its start."""
    job = a_service("migrate", mode=ServiceMode(ServiceModeKind.REPLICATED_JOB))
    project = ProjectSpec("shop", (a_service("db"), job, a_service("web", replicas=3)))
    held, replicas = hold_idle_services(project, ProjectSpec("shop", (a_service("db"),)))
    assert {spec.name: spec.scale for spec in held.services} == {"db": 1, "migrate": 0, "web": 0}
    assert replicas == {"migrate": 1, "web": 3}


def test_no_recreate_updates_a_service_that_gets_more_replicas():
    """Scripts start the next release that way; a stopped or shrinking service is kept."""
    counts = {"web": 1, "db": 1, "idle": 0, "worker": 3}
    deployed = ProjectSpec("shop", tuple(a_service(n, replicas=c) for n, c in counts.items()))
    updated = list_scaled_up(deployed.services, {"web": 2, "idle": 1, "worker": 2})
    needs = (Dependency("cache", DependencyCondition.STARTED),)
    edited = ProjectSpec("shop", tuple(replace(s, depends_on=needs) for s in deployed.services))
    kept = keep_deployed_services(edited, deployed, updated)
    assert [spec.name for spec in kept.services if spec.depends_on] == ["web"]


def test_images_have_the_names_of_the_file():
    """Scripts pass them to `docker tag`."""
    names = ["app", "app:1", "app:1-dray"]
    for rename in (sent_reference, lambda name, _: name):
        assert [strip_content_tag(rename(name, "a" * 64)) for name in names] == names
    assert strip_content_tag(imported_reference("app:1", "a" * 64)) == "app:1"


def test_the_ssh_flag_of_a_build_overrides_the_entry_of_the_same_id():
    """The file's other entries stay."""
    build = Build("web", "web:1", {"context": ".", "ssh": ["default", "git=/old"]})
    command = make_build_command(override_build(build, (), ["git=/new"]), {}, {}).command
    assert command[-5:] == ("--ssh", "default", "--ssh", "git=/new", ".")
