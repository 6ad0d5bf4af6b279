"""Starts the hosts and the laptop for the tests of setup over ssh."""

from __future__ import annotations

import json
import os
import shlex
import sys
from pathlib import Path

import pytest

from tests.support import run_as_on_macos
from tests.support.plugins import guard
from tests.vms.cluster import Machines, build_bundle

MARKS = [
    pytest.mark.timeout(1800),
    pytest.mark.filterwarnings("ignore:subprocess .* is still running"),  # the machines
]

DRAY = shlex.join((sys.executable, run_as_on_macos.__file__))
N1, N2, N3, N4 = (f"root@192.0.2.{number}" for number in range(1, 5))


class World:
    """The machines, and the user's computer beside them."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines

    def on(self, number: int, script: str) -> str:
        """Run a script on a machine; it must succeed."""
        done = self.machines.all[number - 1].run(f"set -e\n{script}")
        assert done.returncode == 0, done.stdout
        return done.stdout.strip()

    def dray(self, arguments: str, status: int = 0) -> str:
        """Run the command, and check its exit status."""
        print(f"\n$ dray {arguments}")
        done = self.machines.outside(f"{DRAY} {arguments}", sys.stdout.write)
        assert done.returncode == status, done.stdout
        return done.stdout

    def disconnect_after(self, arguments: str, number: int, marker: str) -> str:
        """Run the command, and end the machine's ssh sessions when it has printed a marker."""
        lines = []
        with self.machines.start_outside(f"{DRAY} {arguments}") as process:
            for line in process.stdout:
                lines.append(line)
                if marker in line:
                    sessions = "$(pgrep -x sshd-session)"  # of this machine only
                    self.machines.all[number - 1].run(f"kill -9 {sessions}")
        assert process.returncode == 1, lines
        return "".join(lines)

    def list_nodes(self) -> dict[str, str]:
        """Return the roles of the nodes that are ready."""
        nodes = json.loads(self.dray("node ls --format json 2>/dev/null"))
        return {node["name"]: node["role"] for node in nodes if node["condition"] == "ready"}


@pytest.fixture(scope="module")
def world(pytestconfig):
    """Start four machines; the first has ufw."""
    bundle = Path(os.environ.get("DRAY_TEST_BUNDLE") or build_bundle())
    machines = Machines(4, "trixie", is_contained=True)
    exempt = pytestconfig.stash[guard.GUARD_KEY].exempt
    exempt.append(lambda _: True)  # all that the tests start runs on the machines, and ends here
    with machines.mine():
        try:
            machines.up()
            machines.provide_bundle(bundle)
            made = World(machines)
            made.on(1, "ufw allow ssh && ufw --force enable")
            yield made
        finally:
            machines.down()
            exempt.pop()
