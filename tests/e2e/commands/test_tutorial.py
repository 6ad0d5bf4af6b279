"""The commands of docs/tutorial.md work on three hosts, as the page shows them.

The first host stands in for the reader's computer. Lab hosts have neither sshd nor systemd, so they
run `dray init` and `dray join` themselves; `./dev.sh machines` and tests/upstream cover ssh.
With `pytest -s` the test prints a transcript in the page's form, to update the page from.
"""

from __future__ import annotations

import re
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from dray.cluster import ingress
from tests.e2e.cluster import Failed
from tests.e2e.hosts import Machines, machines
from tests.lab.fixtures import LabFactory
from tests.lab.images import Image, program_files
from tests.lab.process import SYSTEM_PATH
from tests.lab.wait import wait_for

TOP: Final = Path(__file__).parents[3]
CONSOLE_BLOCK: Final = re.compile(r"^```console\n(.*?)^```", re.MULTILINE | re.DOTALL)
PROMPT: Final = re.compile(r"^(?:host(\d)#|\$) (.+)\n", re.MULTILINE)
TABLE_ROW: Final = re.compile(r"^(\S+) +(?:manager +|worker +)?([a-z-]+) ", re.MULTILINE)
# These can be repeated, so they are retried until they print what the page shows.
QUERIES: Final = ("curl ", "dray node ls", "dray ps", "dray ingress root-cert")
TIMEOUT_S: Final = 330.0  # longer than the 5 minutes that `dray up` waits
ENVIRONMENT: Final = {
    "HOME": "/run",
    "PATH": f"{Path(sys.executable).parent}:{SYSTEM_PATH}",
    "no_proxy": "*",
}


@dataclass(frozen=True, slots=True)
class Step:
    """A command of the page, the number of its host, and the output shown below it."""

    host: int
    command: str
    output: str


def read_steps(page: str) -> list[Step]:
    """Return the commands of all console blocks, in order."""
    _, *parts = PROMPT.split("".join(CONSOLE_BLOCK.findall(page)))
    return [Step(int(parts[i] or 1), parts[i + 1], parts[i + 2]) for i in range(0, len(parts), 3)]


def stable_lines(command: str, output: str) -> set[str]:
    """Return what is the same in every run: a response, or the names and states of a table."""
    if command.startswith("curl "):
        return set(re.sub(r"web-\d", "web-N", output).splitlines())
    return {" ".join(row) for row in TABLE_ROW.findall(output)}


class Reader:
    """Types the page's commands, with the lab's addresses."""

    def __init__(self, cluster: Machines, checkout: Path) -> None:
        self._cluster = cluster
        self._directory = checkout

    def follow(self, step: Step) -> None:
        """Carry out one step; raise if it fails or never prints what the page shows."""
        print(f"$ {step.command}", flush=True)
        if step.command.startswith("cd "):
            self._directory /= step.command.removeprefix("cd ")
        elif step.command.startswith("dray init "):
            self._cluster.form(managers=1, is_encrypted=True)
            self._run(Step(1, f"dray node label host1 ingress={ingress.ON_DEMAND}", ""))
        elif step.command.startswith("dray node add "):
            pass  # `form` has joined them
        elif step.command.startswith("poweroff"):
            self._cluster.lab.host(step.host).power_off()
            self._wait_for_failover(f"host{step.host}")
        elif step.command.startswith("ssh "):
            _, destination, command = step.command.split(" ", 2)
            self._run(Step(int(destination[-1]), command, ""))
        elif step.command.startswith("dray down "):
            self._switch_on(3)
            self._run(step)
        elif step.command.startswith(QUERIES):
            wait_for(
                lambda: self._query(step),
                f"`{step.command}` prints what the page shows",
                deadline_s=TIMEOUT_S,
                poll_s=1.0,
                ignore=(Failed,),
            )
        else:
            print(self._run(step), end="", flush=True)

    def _switch_on(self, index: int) -> None:
        host = self._cluster.lab.host(index)
        host.boot()
        self._cluster.run(host)
        self.follow(Step(1, "dray node ls", f"{host.name} worker ready active"))

    def _query(self, step: Step) -> bool:
        output = self._run(step)
        if not stable_lines(step.command, step.output) <= stable_lines(step.command, output):
            raise Failed(f"it printed:\n{output}")
        print(output, end="", flush=True)
        return True

    def _run(self, step: Step) -> str:
        lab = self._cluster.lab
        addresses = {f"192.0.2.{host.index}": host.address for host in lab.hosts}
        command = re.sub(r"192\.0\.2\.\d", lambda match: addresses[match[0]], step.command)
        result = lab.host(step.host).exec(
            ["sh", "-c", f"exec 2>&1; {command.replace('sudo ', '')}"],
            check=False,
            timeout_s=TIMEOUT_S,
            environment=ENVIRONMENT,
            cwd=self._directory,
        )
        output = result.stdout
        if result.returncode:
            raise Failed(f"`{command}` exited with {result.returncode}:\n{output}")
        for on_page, in_lab in addresses.items():
            output = output.replace(in_lab, on_page)
        return output

    def _wait_for_failover(self, lost: str) -> None:
        def has_three_replicas() -> bool:
            tasks = self._cluster.json(self._cluster.lab.host(1), "ps", "shop/web")
            nodes = [task["node"] for task in tasks if task["health"] == "healthy"]
            return len(nodes) == 3 and lost not in nodes

        wait_for(
            has_three_replicas,
            f"three replicas of web are healthy without {lost}",
            deadline_s=TIMEOUT_S,
            poll_s=1.0,
            ignore=(Failed,),
        )


@pytest.mark.timeout(900)
def test_the_tutorial_can_be_followed(lab_factory: LabFactory, tmp_path: Path) -> None:
    """Every command succeeds, and responses, nodes and tasks are those on the page."""
    steps = read_steps((TOP / "docs/tutorial.md").read_text())
    assert {step.host for step in steps} == {1, 3}
    shutil.copytree(TOP / "examples", tmp_path / "examples")
    # The lab reaches no registry: these have the same programs as the public images.
    caddies = [Image(name, program_files("caddy")) for name in ("caddy:2", ingress.IMAGE)]
    lab = lab_factory(3, images=(Image("busybox:1.37"), *caddies))
    with machines(lab) as cluster:
        reader = Reader(cluster, tmp_path)
        for step in steps:
            reader.follow(step)
