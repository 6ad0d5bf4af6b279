"""Each kind of data meets each event, through the command and through the plain API.

In every cell the database keeps its data and its single server, or the event is refused with its
cause, or the loss is announced. The data starts on host2, and host1 is free to run anything.
"""

from __future__ import annotations

import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.compatibility.volumes import add_backup_target
from tests.e2e.cluster import cluster_on
from tests.lab.etcd import EtcdCluster

DATA = "/var/lib/postgresql/data"
KINDS = ("own", "composed", "external", "anonymous", "absolute", "relative")
KEPT = ("kept", "")
TWO = ("refused", "database server")
ANONYMOUS = ("announced", "anonymous volume")
ONLY_COPY = ("refused", "host2")
DIRECTORY = ("refused", "is a host directory")
NO_VOLUME = ("refused", "no volume|no node has a volume")
# In the order in which they happen; the columns are `KINDS`.
TABLE = {
    "first_up": (KEPT, KEPT, KEPT, KEPT, KEPT, KEPT),
    "second_project": (TWO, TWO, TWO, ANONYMOUS, TWO, TWO),
    "down_and_up": (KEPT, KEPT, KEPT, KEPT, KEPT, KEPT),
    "scale": (TWO, TWO, TWO, KEPT, TWO, TWO),
    "rename": (KEPT, KEPT, KEPT, ANONYMOUS, KEPT, KEPT),
    "node_removal": (ONLY_COPY, ONLY_COPY, ONLY_COPY, ONLY_COPY, ONLY_COPY, ONLY_COPY),
    "drain": (KEPT, KEPT, KEPT, ANONYMOUS, KEPT, KEPT),
    "backup_and_restore": (KEPT, KEPT, KEPT, ("refused", "data"), KEPT, KEPT),
    "move": (KEPT, KEPT, ("refused", "is external"), NO_VOLUME, DIRECTORY, DIRECTORY),
}
API_PROGRAM = """
import asyncio, sys
from dray.addresses import HostPort
from dray.client import Client
from dray.errors import DrayError
from dray.model import Availability
from dray.views import BackupSelection
async def main():
    async with Client([HostPort({host!r}, {port})], insecure=True) as client:
        call = client.{call}
        for reply in [item async for item in call] if hasattr(call, "__aiter__") else [await call]:
            print(reply.header and reply.header.warnings)
try:
    asyncio.run(main())
except DrayError as error:
    sys.exit(error.message)
"""


class RefusedError(Exception):
    """A command or a call has failed."""


class Database:
    """A project with one kind of data. Its methods `on_*` are the events."""

    def __init__(self, cluster, kind, door, directory):
        self.cluster, self.kind, self.door, self.project = cluster, kind, door, kind
        self.file, self.warnings = directory / f"{kind}.json", ""
        self.is_path = kind in ("absolute", "relative")
        self.name = f"/var/lib/table/{kind}" if self.is_path else f"{kind}_data"
        self.source = self.name if self.is_path else "data"

    def run(self, command, call):
        """Run a command or an API call, and return its output."""
        if self.door == "cli":
            status, output, errors = self.cluster.try_dray(*command.split(), limit_s=180)
        else:
            host, port = self.cluster.all_api.split(":")
            program = API_PROGRAM.format(host=host, port=port, call=call)
            done = self.cluster.lab.host(1).exec(
                [sys.executable, "-c", program], check=False, timeout_s=120
            )
            status, output, errors = done.returncode, done.stdout, done.stderr
        if status:
            raise RefusedError(errors)
        return output + errors

    def up(self, project, constraints=()):
        """Deploy the database, and keep the warnings."""
        mount = {"type": "volume", "source": self.source, "target": DATA}
        volume = {"name": self.name, "external": self.kind == "external"}
        backup = {"x-dray": {"backup": {"to": "nas", "schedule": "never"}}}
        if self.is_path:
            mount |= {"type": "bind", "bind": {"create_host_path": True}, **backup}
        elif self.kind in ("own", "composed"):
            volume |= backup
        if self.kind == "relative" and self.door == "cli":  # API clients resolve it themselves
            mount["source"] = "./relative"
        service = {
            "image": "postgres:17",
            "pull_policy": "never",
            "stop_grace_period": "0s",
            "volumes": [] if self.kind == "anonymous" else [mount],
            "deploy": {"placement": {"constraints": constraints}},
        }
        volumes = {} if self.is_path or self.kind == "anonymous" else {"data": volume}
        self.file.write_text(text := json.dumps({"services": {"db": service}, "volumes": volumes}))
        base = "--project-directory /var/lib/table" * (self.kind == "relative")
        self.warnings = self.run(
            f"up -d -f {self.file} -p {project} {base}",
            f"apply_compose({{'compose.yaml': {text!r}}}, project={project!r})",
        )

    def list_servers(self):
        """Return the running containers."""
        label, hosts = f"dray.project={self.project}", self.cluster.lab.hosts
        return [
            (host, container)
            for host in hosts
            for container in host.exec(["docker", "ps", "-qf", f"label={label}"]).stdout.split()
        ]

    def shell(self, script):
        """Run a script in the only server, once there is one."""
        self.cluster.wait(lambda: len(self.list_servers()) == 1, f"one server of {self.kind}")
        [(host, container)] = self.list_servers()
        return host.exec(["docker", "exec", container, "sh", "-c", script], check=False).stdout

    def down(self, project):
        """Remove a project, and keep its data."""
        self.cluster.dray("down", "-p", project)

    def scale(self, count):
        """Scale the database."""
        call = f"scale_services({self.project!r}, {{'db': {count}}})"
        self.run(f"scale -d {self.project}/db={count}", call)

    def run_stopped(self, command, call):
        """Like `run`, while the database is stopped."""
        self.cluster.dray("stop", f"{self.project}/db")
        try:
            self.run(command, call)
        finally:
            self.scale(1)

    def on_first_up(self):
        """Create the data, with dray or without."""
        script = f"echo {self.kind} >{DATA}/PG_VERSION"
        if self.kind in ("own", "anonymous"):
            self.up(self.project, ["node.hostname == host2"])
            self.shell(script)
        else:
            run = ["docker", "run", "--rm", "-v", f"{self.name}:{DATA}", "postgres:17"]
            self.cluster.lab.host(2).exec([*run, "sh", "-c", script])
        self.up(self.project)

    def on_second_project(self):
        """Deploy the same file again."""
        self.up(f"{self.kind}-second")
        self.down(f"{self.kind}-second")

    def on_down_and_up(self):
        """Deploy it anew."""
        self.down(self.project)
        self.up(self.project)

    def on_scale(self):
        """Add a replica, and remove it again."""
        self.scale(2)
        self.scale(1)

    def on_rename(self):
        """Deploy it anew under another name."""
        self.down(self.project)
        self.project += "-renamed"
        self.up(self.project)

    def on_node_removal(self):
        """Remove its node."""
        self.run("node rm host2", "remove_node('host2')")

    def on_drain(self):
        """Drain its node."""
        call = "update_node('host2', availability=Availability.DRAIN)"
        self.run("node drain host2", call)

    def on_backup_and_restore(self):
        """Damage the data between the two."""
        name, arguments = f"{self.project}/{self.source}", f"{self.project!r}, {self.source!r}"
        self.run(f"volume backup {name} --to nas", f"back_up_volume({arguments}, target='nas')")
        self.shell(f"echo damaged >{DATA}/PG_VERSION")
        call = f"restore_volume({arguments}, BackupSelection())"
        self.run_stopped(f"volume restore {name} --at latest --yes", call)

    def on_move(self):
        """Move the data to the other node."""
        call = f"transfer_volume({self.project!r}, {self.name!r}, 'host1')"
        self.run_stopped(f"volume move {self.project}/{self.source} host1", call)

    def check(self, event, expected):
        """Return how a cell differs from the table; empty: it does not."""
        outcome, cause = expected
        try:
            getattr(self, f"on_{event}")()
        except RefusedError as error:
            if outcome != "refused" or not re.search(cause, str(error)):
                return f"{event}, {self.kind}: {error}"
        else:
            if outcome == "refused" or cause not in self.warnings:
                return f"{event}, {self.kind}: not {outcome}: {self.warnings}"
        if outcome == "announced":
            if event == "drain":
                host = self.cluster.lab.host(1)
                self.cluster.wait(lambda: [h for h, _ in self.list_servers()] == [host], "a move")
            self.shell(f"echo {self.kind} >{DATA}/PG_VERSION")
        is_kept = self.shell(f"cat {DATA}/PG_VERSION").strip() == self.kind
        return "" if is_kept else f"{event}, {self.kind}: the data is lost"


def test_every_kind_and_event_has_its_cells():
    """A new event or kind needs its expectations."""
    assert {f"on_{event}" for event in TABLE} == {n for n in dir(Database) if n.startswith("on_")}
    assert {len(row) for row in TABLE.values()} == {len(KINDS)}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("door", ["cli", "api"])
def test_no_event_loses_data_unannounced(lab_factory, tmp_path: Path, door):
    """The kinds run side by side, one event after the other."""
    lab, failures = lab_factory(2), []
    changes = f"""-c 'VOLUME {DATA}' -c 'CMD ["sleep", "1d"]'"""
    for host in lab.hosts:
        commit = f"docker commit {changes} $(docker create dray-test/busybox:1 true) postgres:17"
        host.exec(["sh", "-ec", f"mkdir /var/lib/table; {commit}"])
    with (
        EtcdCluster(1, tmp_path / "etcd", hosts=lab.hosts[:1]) as etcd,
        cluster_on(lab, etcd, lab.hosts[:1], lab.hosts) as cluster,
        ThreadPoolExecutor(len(KINDS)) as pool,
    ):
        add_backup_target(cluster)
        databases = [Database(cluster, kind, door, tmp_path) for kind in KINDS]
        for event, row in TABLE.items():
            failures += filter(None, pool.map(Database.check, databases, [event] * len(row), row))
            if event == "drain":
                cluster.dray("node", "activate", "host2")
    assert not failures, "\n".join(failures)
