"""Runs a scenario's steps with Compose or with dray, and collects their results."""

import contextlib
import itertools
import os
import re
import shlex
import subprocess
import sys
import tempfile
import textwrap
import time
from dataclasses import dataclass, field, replace
from pathlib import Path

from tests.differential.observe import (
    COMPOSE_LABELS,
    DRAY_LABELS,
    Labels,
    Observer,
    describe_changes,
)
from tests.differential.scenario import Spelling
from tests.e2e.cluster import DRAY
from tests.lab import Lab, upstream
from tests.lab.errors import LabError
from tests.lab.registry import LAB_PORT
from tests.lab.wait import wait_for

STEP_TIMEOUT_S = 300  # a step may be a whole script
SETTLE_TIMEOUT_S = 40
STABLE_S = 3
EVENT_POLL_S = 0.5
OUTPUT_CHARACTERS_MAX = 1200
SHELL_PRELUDE = """
set -o pipefail
eventually() {
  local output end=$((SECONDS + 40))
  until output=$("$@"); do ((SECONDS < end)) || return 1; sleep 0.5; done
  echo "$output"
}
terminal() { script --quiet --return --command "$*" /dev/null; }
"""
# The stdout of these commands is a progress report, which each program words in its own way.
PROGRESS_COMMAND = re.compile(
    r"(\w+=\S* )*compose( -\S+( [^-\s]\S*)??)* (up|down|create|stop|start|restart|scale)\b[^|;&\n]*"
)
COPY_REPORT = re.compile(r"\d+ bytes copied (from|to) .*\n")  # Compose writes its own to stderr
_ports = itertools.count(21000, 10)


@dataclass(frozen=True)
class Program:
    """Compose or dray, with the lab in which it runs containers."""

    lab: Lab
    argv: tuple[str, ...]
    labels: Labels
    environment: dict[str, str] = field(default_factory=dict)
    spelling: Spelling | None = None  # None for Compose itself

    @classmethod
    def for_compose(cls, lab):
        """Return the pinned release of Compose, on the lab's first engine."""
        return cls(lab, (str(upstream.build("compose") / "docker-compose"),), COMPOSE_LABELS)

    @classmethod
    def for_dray(cls, cluster, spelling):
        """Return one spelling of dray, connected to a cluster."""
        argv = (*DRAY, "compose") if spelling is Spelling.COMPOSE else DRAY
        environment = {**cluster.access, "ALL_NOTES": "--notes"}
        return cls(cluster.lab, argv, DRAY_LABELS, environment, spelling)


class Shell:
    """A project directory on the first host, in which `compose` is the program."""

    def __init__(self, program, root, project):
        self.directory = root / project
        self._host = program.lab.host(1)
        for directory in (self.directory, root / "bin", root / "home"):
            directory.mkdir(exist_ok=True)
        # A link to a script of the repository: a file just written may be busy in another thread.
        (root / "bin/compose").symlink_to(Path(__file__).with_name("compose.sh").resolve())
        self._variables = {
            "ROOT": str(root),
            "PORT": str(next(_ports)),
            "NODE": self._host.address,
            "NAMESERVER": program.lab.switch_address,
        }
        self._environment = {
            **self._variables,
            "PROGRAM": shlex.join(program.argv),
            "PROJECT": project,
            "REGISTRY": f"{program.lab.switch_address}:{LAB_PORT}",
            "PYTHON": sys.executable,
            "HOME": str(root / "home"),
            "PATH": f"{root}/bin:{os.environ['PATH']}",
            **program.environment,
        }

    def write_files(self, files):
        """Write the project's files; those with a shebang are executable."""
        for name, text in files.items():
            path = self.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            path.chmod(0o755 if text.startswith("#!") else 0o644)

    def run(self, command, while_running=lambda: None, timeout_s=STEP_TIMEOUT_S):
        """Return the exit code, stdout and stderr, with names for what varies between runs."""
        argv = ["timeout", "-k5", str(timeout_s), "bash", "-c", SHELL_PRELUDE + command]
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
            process = self._host.popen(
                argv, stdout=out, stderr=err, environment=self._environment, cwd=self.directory
            )
            code = None
            while code is None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    code = process.wait(EVENT_POLL_S)
                while_running()
            return code, self._read(out), self._read(err)

    def _read(self, file):
        file.seek(0)
        text = file.read().decode(errors="backslashreplace")
        for name, value in self._variables.items():
            text = re.sub(rf"(?<!\w){re.escape(value)}\b", f"${name}", text)
        return text


def run_scenario(program, scenario, expected=None):
    """Return each step's result and its whole output, and remove the projects afterwards.

    Args:
        expected: Compose's results, which a step with `settle` waits for.
    """
    if scenario.is_script and program.spelling is Spelling.OWN:
        program = replace(program, environment={**program.environment, "IS_SCRIPT": "1"})
    observer = Observer(program.lab.hosts, program.labels, scenario.project)
    results, outputs, containers = [], [], {}
    with tempfile.TemporaryDirectory() as root:
        shell = Shell(program, Path(root), scenario.project)
        shell.write_files(scenario.files)
        try:
            for step, wanted in itertools.zip_longest(scenario.steps, expected or ()):
                result, output, containers = _run_step(shell, observer, step, containers, wanted)
                results.append(result)
                outputs.append(output)
            if volumes := observer.read_volumes():
                results[-1]["volumes"] = volumes
        finally:
            for name in observer.projects:
                shell.run(f"cd /; compose -p {name} down --volumes --remove-orphans")
    return results, outputs


def _run_step(shell, observer, step, before, wanted):
    events, started_s = set(), time.time()

    def collect_events():
        if step.order:
            events.update(observer.read_events(started_s))

    code, stdout, stderr = shell.run(step.do, collect_events)
    if step.settle:
        _wait_until_settled(observer, before, wanted)
        collect_events()
    after = observer.read_containers()
    matches = [match[0] for match in re.finditer(step.stderr, stderr, re.MULTILINE)]
    result = {
        "exit": code,
        "stdout": ""
        if PROGRESS_COMMAND.fullmatch(step.do.strip())
        else COPY_REPORT.sub("", stdout),
        "stderr": matches,
        "containers": describe_changes(before, after),
        "order": [event for _, event in sorted(events)],
    }
    return {aspect: value for aspect, value in result.items() if value}, stdout + stderr, after


def _wait_until_settled(observer, before, wanted):
    """Wait for the recorded containers or, while recording, until they no longer change."""
    first_seen_s = {}

    def is_settled():
        changes = describe_changes(before, observer.read_containers())
        if wanted is not None:
            return changes == wanted.get("containers", {})
        now_s = time.monotonic()
        return now_s - first_seen_s.setdefault(repr(changes), now_s) > STABLE_S

    with contextlib.suppress(LabError):  # the comparison reports it
        wait_for(is_settled, "the containers settle", deadline_s=SETTLE_TIMEOUT_S, poll_s=0.5)


def format_transcript(scenario, outputs):
    """Return the steps, each with the end of its output."""
    text = "".join(
        f"$ {step.do.strip()}\n{output[-OUTPUT_CHARACTERS_MAX:]}"
        for step, output in zip(scenario.steps, outputs, strict=True)
    )
    return textwrap.indent(text, "    | ")
