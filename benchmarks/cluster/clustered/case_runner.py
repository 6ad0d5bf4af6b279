"""Deploys one case with a writer on each node, and measures what a step does to it."""

from __future__ import annotations

import itertools
import json
import re
import sys
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.cluster.clustered import images
from benchmarks.cluster.clustered.cluster import Cluster, Running
from tests.e2e.cluster import Failed
from tests.lab import LabError
from tests.lab.wait import wait_for

HERE: Final = Path(__file__).parent
WHOLE_TIMEOUT_S: Final = 150.0


class Case(NamedTuple):
    """A Compose project.

    Attributes:
        sets: The size of each set, by the name of its services without digits.
        variables: What an update sets; without any, an override file changes the members.
        setup: A shell command that runs once, in a member.
        restarted: The services that a restart names; all by default.
    """

    project: str
    image: str
    sets: dict[str, int]
    variables: tuple[str, ...] = ()
    network: str = "default"
    setup: str = ""
    restarted: tuple[str, ...] = ()


_ADD_USER: Final = (
    "cd /usr/lib/rabbitmq/bin; ./rabbitmqctl add_user lab lab-only;"
    "./rabbitmqctl set_permissions lab '.*' '.*' '.*'"
)
CASES: Final = {
    "etcd": Case("e3", "apps/pg:1", {"etcd": 3}, ("SNAP",)),
    "patroni": Case("pat", "apps/pg:1", {"patroni": 3, "etcd": 3}, ("RELEASE", "SNAP")),
    "rabbitmq": Case("mq", "apps/mq:1", {"rabbit": 2}, setup=_ADD_USER),
    "sentinel": Case("sen", "apps/mq:1", {"redis": 3, "s": 3}),
    # Its service `create` fails when it runs a second time.
    "redis-cluster": Case("rc", "apps/mq:1", {"r": 3}, ("CLIENTS",), restarted=("r1", "r2", "r3")),
    "kafka": Case("kafka", "apps/kafka:1", {"kafka": 3}, ("RELEASE",)),
    "example": Case("patroni", images.EXAMPLE_BASE, {"pg": 3, "etcd": 3}, network="cluster"),
}
# A project of its own, so that no step restarts the writers.
_CLIENTS: Final = """
name: client-{name}
services:
  client:
    image: {image}
    init: true
    restart: always
    command: [sh, -c, 'exec python3 /client.py {name} write >>/out/writes']
    configs: [{{source: client, target: /client.py}}]
    volumes: ["{directory}:/out"]
    deploy: {{mode: global}}
configs: {{client: {{file: "{client}"}}}}
networks: {{default: {{external: true, name: {case.project}_{case.network}}}}}
"""


class Trial:
    """A case on a cluster.

    Attributes:
        primary: The primary's container when the software was last whole, if it has one.
        steps: The figures of the finished steps.
        facts: Further figures of the current step.
    """

    def __init__(self, cluster: Cluster, name: str) -> None:
        """Prepare the writers' directory, which is outside the hosts' disks."""
        self.cluster, self.name, self.case = cluster, name, CASES[name]
        self.primary: Running | None = None
        self.steps: list[dict[str, Any]] = []
        self._lost: set[int] = set()
        self._directory = cluster.lab.directory / name
        (self._directory / "out").mkdir(parents=True)
        (self._directory / "out/writes").touch()
        self.begin()

    def deploy(self) -> None:
        """Start the software and its writers."""
        self._up()
        if self.case.setup:
            self._exec(self._list_members(self.cluster.samples[-1])[0], self.case.setup)
        paths = {"directory": self._directory / "out", "client": HERE / "client.py"}
        file = self._directory / "client/compose.yaml"
        file.parent.mkdir()
        text = _CLIENTS.format(name=self.name, case=self.case, image=images.CLIENT, **paths)
        file.write_text(text)
        self.cluster.dray("up", "-f", str(file))
        self.wait_until_whole()

    def update(self) -> None:
        """Change all members with one `dray up`."""
        value = str(2000 + len(self.steps))
        if self.case.variables:
            self._up(**dict.fromkeys(self.case.variables, value))
            return
        members = self._list_members(self.cluster.samples[-1])
        services = {member.service: {"environment": {"RELEASE": value}} for member in members}
        override = self._directory / "override.yaml"
        override.write_text(json.dumps({"services": services}))
        self._up("-f", str(override))

    def restart(self) -> None:
        """Restart all members with one command."""
        self.cluster.dray("restart", "-p", self.case.project, *self.case.restarted)

    def choose_victim(self) -> int:
        """Return the host of the primary, or else of some member."""
        return (self.primary or min(self._list_members(self.cluster.samples[-1]))).host

    def excuse_writes(self, since_s: float) -> None:
        """Do not count the writes from then until now as lost."""
        self._lost |= {key for key, acked_s in self.read_writes().items() if acked_s > since_s}

    def read_writes(self) -> dict[int, float]:
        """Return the time of each key's acknowledgement."""
        lines = (self._directory / "out/writes").read_text().split("\n")[:-1]
        return {int(key): float(acked_s) for key, acked_s in map(str.split, lines)}

    def read_keys(self) -> set[int]:
        """Return the keys that the software has."""
        return set(map(int, self._ask("read", 40.0).split()))

    def wait_for_write(self, deadline_s: float = WHOLE_TIMEOUT_S) -> float:
        """Return when the first write that is sent from now on was acknowledged."""
        now_ns = time.monotonic_ns()

        def list_times() -> list[float]:
            return [acked_s for key, acked_s in self.read_writes().items() if key > now_ns]

        return min(wait_for(list_times, "a write succeeds", deadline_s=deadline_s, poll_s=0.5))

    def wait_until_whole(self) -> None:
        """Wait until all members are healthy, the software agrees, and it takes writes."""
        samples, size = self.cluster.samples, sum(self.case.sets.values())
        wait_for(
            lambda: sum(member.is_healthy for member in self._list_members(samples[-1])) == size,
            "all members are healthy",
            deadline_s=WHOLE_TIMEOUT_S,
            poll_s=0.5,
        )
        self.wait_for_write()
        address = self._ask("view", WHOLE_TIMEOUT_S).strip()
        self.primary = next((item for item in samples[-1] if address in item.addresses), None)

    def begin(self) -> None:
        """Start a step."""
        self._began_s, self._first_sample = time.monotonic(), len(self.cluster.samples) - 1
        self.facts: dict[str, Any] = {}

    def finish(self, step: str) -> None:
        """Record a step's figures; `lost` covers all writes so far, each counted once."""
        primary, is_whole, lost = self.primary, True, None
        try:
            self.wait_until_whole()
        except LabError as error:
            is_whole, self.facts["view"] = False, str(error.__cause__ or error)
        writes, ended_s = self.read_writes(), time.monotonic()
        try:
            lost = writes.keys() - self.read_keys() - self._lost
            self._lost |= lost
        except LabError as error:
            self.facts["error"] = str(error.__cause__)
        times = sorted(acked_s for acked_s in writes.values() if acked_s > self._began_s)
        gap_s = max(b - a for a, b in itertools.pairwise((self._began_s, *times, ended_s)))
        row = {
            "step": step,
            "duration_s": round(ended_s - self._began_s),
            "acknowledged": len(times),
            "lost": None if lost is None else len(lost),
            "gap_s": round(gap_s, 1),
            "whole": is_whole,
            **self._summarize_samples(primary),
            **self.facts,
        }
        self.steps.append(row)
        print(time.strftime("%X"), self.name, json.dumps(row), file=sys.stderr)

    def _summarize_samples(self, primary: Running | None) -> dict[str, Any]:
        samples = self.cluster.samples[self._first_sample :]
        figures: dict[str, Any] = {"stopped_max": 0, "down_max": 0, "kept": 0, "spread": True}
        for name, size in self.case.sets.items():
            history = [self._list_members(sample, name) for sample in samples]
            healthy = min(sum(member.is_healthy for member in members) for members in history)
            figures["stopped_max"] = max(figures["stopped_max"], size - min(map(len, history)))
            figures["down_max"] = max(figures["down_max"], size - healthy)
            figures["spread"] &= len({member.host for member in history[-1]}) == size
            ids = ({member.id for member in members} for members in history)
            survivors = list(itertools.accumulate(ids, set.intersection))
            figures["kept"] += len(survivors[-1])
            if primary and primary.id in survivors[0] and not survivors[-1] and healthy:
                figures["primary_last"] = {primary.id} in survivors
        return figures

    def _list_members(self, sample: set[Running], name: str = "") -> list[Running]:
        names = [name] if name else self.case.sets
        return [
            item
            for item in sample
            if item.project == self.case.project and re.sub(r"\d", "", item.service) in names
        ]

    def _up(self, *arguments: str, **variables: str) -> None:
        directory = images.EXAMPLE if self.name == "example" else HERE / "cases" / self.name
        file = str(directory / "compose.yaml")
        self.cluster.dray("up", "-f", file, *arguments, DB_PASSWORD="lab-only", **variables)

    def _ask(self, verb: str, deadline_s: float) -> str:
        def run() -> list[str]:
            project, command = f"client-{self.name}", f"python3 /client.py {self.name} {verb}"
            clients = [item for item in self.cluster.samples[-1] if item.project == project]
            return [self._exec(client, command) for client in clients[:1]]

        return wait_for(run, verb, deadline_s=deadline_s, poll_s=2.0, ignore=(Failed, OSError))[0]

    def _exec(self, running: Running, command: str) -> str:
        container = self.cluster.lab.host(running.host).docker.containers.get(running.id)
        status, (output, errors) = container.exec_run(["sh", "-ec", command], demux=True)
        if status:
            raise Failed(f"exit {status}: {(errors or b'').decode()[-600:]}")
        return (output or b"").decode()
