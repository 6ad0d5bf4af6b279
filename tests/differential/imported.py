"""Runs scripts as root on a server whose projects Compose has started, and dray has imported."""

import contextlib
import tempfile
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path

from tests.differential.compare import find_faults
from tests.differential.observe import COMPOSE_LABELS, DRAY_LABELS, Observer, describe_changes
from tests.differential.runner import Program, Shell, format_transcript
from tests.differential.scenario import load_differences, load_recording
from tests.e2e.cluster import DRAY
from tests.e2e.hosts import COMMAND_LIMIT_S, machines
from tests.lab.errors import LabError
from tests.lab.process import SYSTEM_PATH

COMPOSE_PATHS = (
    "/usr/local/bin/docker-compose",
    "/usr/local/lib/docker/cli-plugins/docker-compose",
    "/usr/libexec/docker/cli-plugins/docker-compose",
)
# Not under /tmp, which all hosts of a lab share.
PROJECTS_DIRECTORY = Path("/var/lib/sites")


class Stage(StrEnum):
    """How far a server has come in the migration guide."""

    COMPOSE = "compose"
    IMPORTED = "imported"
    MOVED = "moved"


class Verdict(StrEnum):
    """How a script's outcome compares with the one under Compose."""

    SAME = "same"
    DELIBERATE = "deliberate"
    LOUD = "loud"
    SILENT = "silent"
    NOT_RUN = "not run"


@dataclass(frozen=True)
class Server:
    """The first host of a lab, and the login of an admin on another computer."""

    compose: Program
    stage: Stage

    @property
    def lab(self):
        """The lab."""
        return self.compose.lab

    @property
    def admin_directory(self):
        """The directory of the admin's login."""
        return str(self.lab.directory / "laptop")

    def run_as_admin(self, *arguments, check=True):
        """Run dray outside the hosts."""
        environment = {"HOME": self.admin_directory, "XDG_CONFIG_HOME": self.admin_directory}
        self.lab.switch_exec(
            [*DRAY, *arguments], check=check, timeout_s=COMMAND_LIMIT_S, environment=environment
        )


@contextlib.contextmanager
def set_up_server(lab, registry, stage):
    """Install Compose on the first host and, for a later stage, make a cluster of the lab."""
    compose = Program.for_compose(lab)
    server = Server(replace(compose, environment={"HOME": "/root", "PATH": SYSTEM_PATH}), stage)
    host = lab.host(1)
    for path in COMPOSE_PATHS:
        host.exec(["install", "-D", compose.argv[0], path])
    for version in (1, 2):
        registry.push(host.docker, "dray-test/busybox:1", f"busybox:{version}")
    if stage is Stage.COMPOSE:
        yield server
        return
    with machines(lab, HOME="/root") as hosts:
        hosts.form(1, server.admin_directory)
        yield server


def run_on_server(server, scenario):
    """Return each step's result and output; the last result has what became of the containers."""
    project, results, outputs = scenario.project, [], []
    with tempfile.TemporaryDirectory() as root:
        shell = Shell(server.compose, Path(root), project)
        shell.write_files(scenario.files)
        server.lab.host(1).exec(["mkdir", "-p", PROJECTS_DIRECTORY])
        server.lab.host(1).exec(["cp", "-a", shell.directory, PROJECTS_DIRECTORY])
        shell.directory = PROJECTS_DIRECTORY / project
        try:
            code, _, stderr = shell.run(scenario.before)
            if code:
                raise LabError(f"`before` exited with {code}:\n{stderr}")
            _migrate(server, project)
            before = _read_running(server, project)
            for step in scenario.steps:
                code, stdout, stderr = shell.run(step.do)
                results.append({k: v for k, v in (("exit", code), ("stdout", stdout)) if v})
                outputs.append(stdout + stderr)
            results[-1]["containers"] = describe_changes(before, _read_running(server, project))
        finally:
            if server.stage is not Stage.COMPOSE:
                server.run_as_admin("down", "-p", project, check=False)
            shell.run(f"cd /; {server.compose.argv[0]} -p {project} down --remove-orphans")
    return results, outputs


def _migrate(server, project):
    if server.stage is not Stage.COMPOSE:
        server.run_as_admin("import", "compose", project, "--yes")
    if server.stage is Stage.MOVED:
        target = server.lab.host(2)
        server.run_as_admin("stop", "-p", project)
        server.run_as_admin("volume", "move", project, target.name)
        server.run_as_admin("start", "-p", project)
        if "db.1" not in _list_running([target], DRAY_LABELS, project):
            raise LabError(f"{project} does not run on {target.name}")


def _read_running(server, project):
    """Return the running containers; those that Compose runs despite an import are marked."""
    plain = _list_running(server.lab.hosts, COMPOSE_LABELS, project)
    if server.stage is Stage.COMPOSE:
        return plain
    tasks = _list_running(server.lab.hosts, DRAY_LABELS, project)
    ids = {container.id for container in tasks.values()}
    return tasks | {f"{name} of Compose": c for name, c in plain.items() if c.id not in ids}


def _list_running(hosts, labels, project):
    containers = Observer(hosts, labels, project).read_containers()
    return {name: c for name, c in containers.items() if c.state in ("running", "paused")}


def judge_scenario(server, scenario):
    """Run a scenario, and return its verdict and a report of the differences."""
    expected = load_recording(scenario)
    assert expected is not None, f"run `python -m tests.differential {scenario.name}` to record it"
    differences = load_differences()
    if server.stage is Stage.COMPOSE:
        scenario = scenario.drop_differences(differences)
    try:
        actual, outputs = run_on_server(server, scenario)
    except LabError as error:
        return Verdict.NOT_RUN, str(error)
    if not (faults := find_faults(scenario, expected, actual, outputs, differences)):
        return Verdict.DELIBERATE if scenario.differences else Verdict.SAME, ""
    report = "\n".join([*faults, format_transcript(scenario, outputs)])
    return classify_difference(scenario, expected, actual), report


def classify_difference(scenario, expected, actual):
    """Return whether the script's exit code shows that its outcome is not Compose's."""
    has_failed = any(
        step.is_script and got.get("exit") not in (None, wanted.get("exit"))
        for step, wanted, got in zip(scenario.steps, expected, actual, strict=True)
    )
    return Verdict.LOUD if has_failed else Verdict.SILENT


def is_accepted(verdict, stage):
    """Return whether a verdict passes; after a move, a script may fail."""
    if verdict is Verdict.LOUD:
        return stage is Stage.MOVED
    return verdict in (Verdict.SAME, Verdict.DELIBERATE)
