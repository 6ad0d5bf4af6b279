"""Runs a scenario's shell commands against one cluster, and records normalised results."""

import json
import re
import subprocess
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.lab import BUSYBOX, Host
from tests.lab.process import program_environment, program_path

COMMAND_TIMEOUT_S: Final = 60
SETTLE_TIMEOUT_S: Final = 45.0
POLL_INTERVAL_S: Final = 1.0
VARIABLES: Final = {
    "IMAGE": BUSYBOX.reference,
    "SLEEP": f"{BUSYBOX.reference} sleep 1d",
    "CREATE": "docker service create -q --no-resolve-image --stop-grace-period 0s",
    "UPDATE": "docker service update -q --no-resolve-image",
    "DEPLOY": "docker stack deploy --resolve-image never -c stack.yml",
    "ON_MANAGER": "--constraint node.role==manager",
}
FUNCTIONS: Final = """
set -o pipefail
replicas() { docker service ls -f "name=$N" --format '{{.Name}} {{.Mode}} {{.Replicas}}'; }
field() { docker service inspect -f "{{json $1}}" "${2:-$N}"; }
states() {
  docker service ps --format '{{.DesiredState}} {{.CurrentState}}' "${1:-$N}" |
    cut -d' ' -f1,2 | sort
}
container() { docker ps -q -f "label=com.docker.swarm.service.name=${1:-$N}"; }
api() {
  curl -s --unix-socket "${DOCKER_HOST#unix://}" -o response.json -w '%{http_code}\\n' -X "$1" \\
    -H 'Content-Type: application/json' "http://docker/v1.41$2" ${3:+-d "$3"}
}
"""
VOLATILE: Final = (
    (re.compile(r"\b([0-9a-z]{25,26}|[0-9a-f]{64})\b"), "<id>"),
    (re.compile(r"\d{4}-\d\d-\d\d[T ][\d:.]+(Z| \+0000 (utc|UTC))"), "<time>"),
    (re.compile(r"[ \t]+"), " "),
)


@dataclass(frozen=True, slots=True)
class Cluster:
    """A Swarm or a dray cluster of two nodes, and the socket of its Docker API."""

    socket: Path
    manager: Host
    worker: Host


@dataclass(frozen=True, slots=True)
class Step:
    """The result of one command.

    Attributes:
        command: The shell command.
        lines: The normalised exit status and output, which are compared.
        is_as_expected: Whether the scenario expects this of Swarm. Failing alike is no agreement.
        difference: The key in `DIFFERENCES`, if dray is known to differ here.
        stderr: For the report only.
    """

    command: str
    lines: tuple[str, ...]
    is_as_expected: bool
    difference: str
    stderr: str


class Shell:
    """Bash with one Docker CLI, `VARIABLES`, `FUNCTIONS`, and a unique object name in `$N`."""

    def __init__(self, cluster: Cluster, cli: Path, name: str, directory: Path) -> None:
        self.steps: list[Step] = []
        self._directory = directory
        self._manager_pid = cluster.manager.init_pid
        self._settle_timeout_s = SETTLE_TIMEOUT_S
        (directory / "bin").mkdir(parents=True)
        (directory / "bin/docker").symlink_to(cli)
        self._names = {
            "N": name,
            "MANAGER_ADDRESS": cluster.manager.address,
            "WORKER_ADDRESS": cluster.worker.address,
            "MANAGER": cluster.manager.name,
            "WORKER": cluster.worker.name,
        }
        self._environment = program_environment(
            {
                **VARIABLES,
                **self._names,
                "PATH": f"{directory}/bin:{program_path()}",
                "DOCKER_CONFIG": str(directory),
                "DOCKER_HOST": f"unix://{cluster.socket}",
                "LC_ALL": "C",
            }
        )

    def write(self, name: str, text: str) -> None:
        """Write a file into the working directory."""
        (self._directory / name).write_text(text)

    def run(self, command: str, *, differs: str = "") -> None:
        """Record the status and output of a command that succeeds on Swarm."""
        status, stdout, stderr = self.execute(command)
        warnings = [f"stderr: {line}" for line in stderr.splitlines() if not status]
        lines = (f"exit {status}", *stdout.splitlines(), *warnings)
        self.steps.append(Step(command, lines, status == 0, differs, stderr))

    def fails(self, command: str, phrase: str = "", *, differs: str = "") -> None:
        """Record the status of a command that fails on Swarm, and whether it prints `phrase`."""
        status, stdout, stderr = self.execute(command)
        has_phrase = phrase in stdout + stderr
        lines = (f"exit {status}", *([phrase] if phrase and has_phrase else []))
        self.steps.append(Step(command, lines, status == 1 and has_phrase, differs, stderr))

    def until(self, command: str, *expected: str) -> None:
        """Repeat a command until it prints the expected lines; record its last output."""
        deadline_s = time.monotonic() + self._settle_timeout_s
        while True:
            _, stdout, stderr = self.execute(command)
            lines = tuple(stdout.splitlines())
            if lines == expected:
                break
            if time.monotonic() > deadline_s:
                self._settle_timeout_s /= 4  # the scenario has failed: finish it sooner
                break
            time.sleep(POLL_INTERVAL_S)
        self.steps.append(Step(command, lines, lines == expected, "", stderr))

    def json(self, command: str, *, differs: str = "") -> None:
        """Record a command's JSON output as one line per value; zero values are left out."""
        status, stdout, stderr = self.execute(command)
        values = () if status else _flatten(json.loads(stdout))
        self.steps.append(Step(command, (f"exit {status}", *values), not status, differs, stderr))

    def execute(self, command: str) -> tuple[int, str, str]:
        """Return a command's status (124 on timeout) and normalised output, without recording."""
        # dray identifies a client by its process id, so that must exist on the manager.
        enter = ("nsenter", "--pid", "--target", str(self._manager_pid))
        result = subprocess.run(
            [*enter, "timeout", str(COMMAND_TIMEOUT_S), "bash", "-c", FUNCTIONS + command],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            cwd=self._directory,
            env=self._environment,
        )
        return result.returncode, self._normalise(result.stdout), self._normalise(result.stderr)

    def _normalise(self, text: str) -> str:
        for pattern, placeholder in VOLATILE:
            text = pattern.sub(placeholder, text)
        for variable, value in self._names.items():
            text = text.replace(value, f"${variable}")
        return "\n".join(line.strip() for line in text.splitlines() if line.strip())


def _flatten(value: Any, path: str = "") -> Iterator[str]:
    if isinstance(value, Mapping):
        for key in sorted(value):
            yield from _flatten(value[key], f"{path}.{key}")
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _flatten(item, f"{path}[{index}]")
    elif value:
        yield f"{path}={json.dumps(value)}"
