"""Each kind of data meets each event, through the command and through the plain API.

In every cell the database keeps its data and its single server, or the event is refused with its
cause, or the loss is announced. The data of each interface starts on a node of its own, and host1
is free to run anything.
"""

from __future__ import annotations

import json
import re
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dray.addresses import HostPort
from dray.client import SyncClient
from dray.errors import DrayError
from dray.model import Availability
from dray.restic.location import derive_node_password
from dray.views import BackupSelection
from tests.compatibility.replicated_volume_projects import add_backup_target
from tests.e2e.cluster import API_PORT, cluster_on
from tests.lab.etcd import EtcdCluster
from tests.lab.forwarding import forward_port
from tests.support.servers.restic import create_repository

DATA = "/var/lib/postgresql/data"
IMAGE = "postgres:17"
COMMAND_TIMEOUT_S = 300
CONCURRENT_CELLS_MAX = 4  # a busy node must still respond to a search for data in time
KINDS = ("own", "composed", "external", "anonymous", "absolute", "relative")
# An outcome, and a pattern for the event's output.
KEPT = ("kept", "")
TWO = ("refused", "database server")
ANONYMOUS = ("announced", "anonymous volume")
ONLY_COPY = ("refused", "has the data of .*{label}")
SIXTH_COPY = ("refused", "has the data of .* 1 more")  # the message names five
DIRECTORY = ("refused", "is a host directory")
# In the order in which they happen; the columns are `KINDS`.
TABLE = {
    "first_up": (KEPT, KEPT, KEPT, KEPT, KEPT, KEPT),
    "second_project": (TWO, TWO, TWO, ANONYMOUS, TWO, TWO),
    "down_and_up": (KEPT, KEPT, KEPT, KEPT, KEPT, KEPT),
    "scale": (TWO, TWO, TWO, KEPT, TWO, TWO),
    "node_removal": (ONLY_COPY, ONLY_COPY, ONLY_COPY, ONLY_COPY, ONLY_COPY, SIXTH_COPY),
    "drain": (KEPT, KEPT, KEPT, KEPT, KEPT, KEPT),
    "rename": (KEPT, KEPT, KEPT, ANONYMOUS, KEPT, KEPT),
    "backup_and_restore": (KEPT, KEPT, KEPT, KEPT, KEPT, KEPT),
    "move": (KEPT, KEPT, ("refused", "is external"), KEPT, DIRECTORY, DIRECTORY),
}


class RefusedError(Exception):
    """A command or a call has failed."""


class Interface:
    """The command ("cli") or the plain API ("api"), and the node that its data starts on."""

    def __init__(self, name, cluster, client, home):
        self.name, self.cluster, self.client, self.home = name, cluster, client, home
        self.drain_output, self.removal_error = "", None

    def run(self, command, method, *arguments, **options):
        """Run the command or call the client's method, and return the output or the warnings."""
        if self.name == "cli":
            host = self.home if method == "remove_node" else None
            status, out, err = self.cluster.try_dray(
                *command.split(), on=host, limit_s=COMMAND_TIMEOUT_S
            )
            if status:
                raise RefusedError(err)
            return out + err
        try:
            result = getattr(self.client, method)(*arguments, **options)
            replies = list(result) if isinstance(result, Iterator) else [result]
        except DrayError as error:
            raise RefusedError(error.message) from error
        return "\n".join(text for r in replies if r.header for text in r.header.warnings)

    def remove_node(self):
        """Try to remove the node, once for all kinds; `force` only allows that it is up."""
        with pytest.raises(RefusedError) as refusal:
            self.run("leave --yes", "remove_node", self.home.name, force=True, keep_data=True)
        self.removal_error = refusal.value

    def drain(self):
        """Drain the node, once for all kinds."""
        node, change = self.home.name, {"availability": Availability.DRAIN}
        self.drain_output = self.run(f"node drain {node}", "update_node", node, **change)


class Database:
    """A project with one kind of data. Its methods `on_*` are the events, and return the output."""

    def __init__(self, interface, kind, directory):
        self.interface, self.kind, self.run = interface, kind, interface.run
        self.cluster, self.client, self.home = interface.cluster, interface.client, interface.home
        self.label = self.project = f"{interface.name}-{kind}"
        self.file = directory / f"{self.label}.json"
        self.is_path = kind in ("absolute", "relative")
        self.name = f"/var/lib/table/{self.label}" if self.is_path else f"{self.label}_data"
        self.source = self.name if self.is_path else "data"
        self.write_script = f"echo {self.label} >{DATA}/PG_VERSION"

    def up(self, project, constraints=()):
        """Deploy the database."""
        mount = {"type": "volume", "source": self.source, "target": DATA}
        volume = {"name": self.name, "external": self.kind == "external"}
        backup = {"x-dray": {"backup": {"to": "nas", "schedule": "never"}}}
        if self.is_path:
            mount |= {"type": "bind", "bind": {"create_host_path": True}, **backup}
        elif self.kind in ("own", "composed"):
            volume |= backup
        if self.label == "cli-relative":  # API clients resolve it themselves
            mount["source"] = f"./{self.label}"
        service = {
            "image": IMAGE,
            "pull_policy": "never",
            "network_mode": "none",  # most of the cost of a start
            "stop_grace_period": "0s",
            "volumes": [] if self.kind == "anonymous" else [mount],
            "deploy": {"placement": {"constraints": constraints}},
        }
        volumes = {} if self.is_path or self.kind == "anonymous" else {"data": volume}
        self.file.write_text(text := json.dumps({"services": {"db": service}, "volumes": volumes}))
        base = "--project-directory /var/lib/table" * (self.kind == "relative")
        command = f"up -d -f {self.file} -p {project} {base}"
        return self.run(command, "apply_compose", {"compose.yaml": text}, project=project)

    def wait_for_servers(self, count, on=None):
        """Return the running containers with their hosts, once there are so many."""
        servers, filters = [], {"label": f"dray.project={self.project}", "status": "running"}

        def is_reached():
            servers[:] = [
                (host, container["Id"])
                for host in self.cluster.lab.hosts
                for container in host.docker.api.containers(filters=filters)
            ]
            return len(servers) == count and all(on in (None, host.name) for host, _ in servers)

        self.cluster.wait(is_reached, f"{count} servers of {self.project}")
        return servers

    def shell(self, script):
        """Run a script in the only server."""
        [(host, container)] = self.wait_for_servers(1)
        return host.exec(["docker", "exec", container, "sh", "-c", script], check=False).stdout

    def down(self, project):
        """Remove a project, and keep its data."""
        self.run(f"down -p {project}", "remove_project", project)
        self.cluster.wait(
            lambda: project not in [p.name for p in self.client.list_projects().projects],
            f"{project} is removed",
        )

    def scale(self, count):
        """Scale the database."""
        command = f"scale -d {self.project}/db={count}"
        self.run(command, "scale_services", self.project, {"db": count})
        self.wait_for_servers(count)

    def stop(self):
        """Stop the database."""
        self.cluster.dray("stop", f"{self.project}/db", limit_s=COMMAND_TIMEOUT_S)

    def run_stopped(self, *arguments):
        """Like `run`, while the database is stopped."""
        self.stop()
        try:
            self.run(*arguments)
        finally:
            self.scale(1)

    def find_pinned_volume(self):
        """Take the names of the project's anonymous volume; return whether it has a pin."""
        for host in self.cluster.lab.hosts:
            for volume in self.client.list_storage(host.name).volumes:
                if volume.project == self.project and volume.generation:
                    self.name, self.source = volume.name, volume.key
                    return True
        return False

    def on_first_up(self):
        """Create the data, with dray or without."""
        if self.kind in ("own", "anonymous"):
            self.up(self.project, [f"node.hostname == {self.home.name}"])
            self.shell(self.write_script)
        else:
            run = ["docker", "run", "--rm", "--network=none", "-v", f"{self.name}:{DATA}", IMAGE]
            self.home.exec([*run, "sh", "-c", self.write_script])
        return self.up(self.project)

    def on_second_project(self):
        """Deploy the same file again."""
        output = self.up(f"{self.label}-second")
        self.down(f"{self.label}-second")
        return output

    def on_down_and_up(self):
        """Deploy it anew."""
        self.down(self.project)
        return self.up(self.project)

    def on_scale(self):
        """Add a replica, and remove it again."""
        self.scale(2)
        self.scale(1)

    def on_node_removal(self):
        """Start it again after the attempt to remove its node."""
        self.scale(1)
        raise self.interface.removal_error

    def on_drain(self):
        """Wait for the effect of its node's drain."""
        self.wait_for_servers(1, on=self.home.name)
        return self.interface.drain_output

    def on_rename(self):
        """Deploy it anew under another name."""
        self.down(self.project)
        self.project += "-renamed"
        if self.kind == "anonymous":  # it starts empty, and the later move needs another node
            output = self.up(self.project, [f"node.hostname == {self.home.name}"])
            self.wait_for_servers(1)
            self.up(self.project)
            return output
        return self.up(self.project)

    def on_backup_and_restore(self):
        """Damage the data between the two."""
        if self.kind == "anonymous":
            self.cluster.wait(self.find_pinned_volume, f"the volume of {self.project} is pinned")
        name, key = f"{self.project}/{self.source}", (self.project, self.source)
        self.run(f"volume backup {name} --to nas", "back_up_volume", *key, target="nas")
        self.shell(f"echo damaged >{DATA}/PG_VERSION")
        command = f"volume restore {name} --at latest --yes"
        self.run_stopped(command, "restore_volume", *key, BackupSelection())

    def on_move(self):
        """Move the data to the free node."""
        command = f"volume move {self.project}/{self.source} host1"
        self.run_stopped(command, "transfer_volume", self.project, self.name, "host1")
        self.wait_for_servers(1, on="host1")

    def check(self, event):
        """Return how a cell differs from the table; empty: it does not."""
        outcome, cause = TABLE[event][KINDS.index(self.kind)]
        try:
            output, is_refused = getattr(self, f"on_{event}")() or "", False
        except RefusedError as error:
            output, is_refused = str(error), True
        has_cause = re.search(cause.format(label=self.label), output)
        if is_refused != (outcome == "refused") or not has_cause:
            return f"{event}, {self.label}: not {outcome} ({cause}): {output}"
        if outcome == "announced":
            self.shell(self.write_script)
        is_kept = self.shell(f"cat {DATA}/PG_VERSION").strip() == self.label
        return "" if is_kept else f"{event}, {self.label}: the data is lost: {output}"


def create_fast_repository(directory, scratch):
    """Create the backup target with keys that open at once, since restic runs often."""
    passphrase = "correct horse battery"  # that of `add_backup_target`
    create_repository(directory, passphrase)
    second = create_repository(scratch / "repository", derive_node_password(passphrase))
    shutil.copytree(second / "keys", directory / "keys", dirs_exist_ok=True)


def test_the_expectation_table_covers_every_event_and_kind_of_data():
    """A new event or kind needs its expectations."""
    assert {f"on_{event}" for event in TABLE} == {n for n in dir(Database) if n.startswith("on_")}
    assert {len(row) for row in TABLE.values()} == {len(KINDS)}


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_volume_data_matches_the_expectation_table_after_every_event(lab_factory, tmp_path: Path):
    """The kinds and interfaces run side by side, one event after the other."""
    lab = lab_factory(3)
    changes = f"""-c 'VOLUME {DATA}' -c 'CMD ["sleep", "1d"]'"""
    for host in lab.hosts:
        commit = f"docker commit {changes} $(docker create dray-test/busybox:1 true) {IMAGE}"
        host.exec(["sh", "-ec", f"mkdir /var/lib/table; {commit}"])
    with (
        EtcdCluster(1, tmp_path / "etcd", hosts=lab.hosts[:1]) as etcd,
        cluster_on(lab, etcd, lab.hosts[:1], lab.hosts) as cluster,
        forward_port(lab.host(1), API_PORT) as port,
        SyncClient([HostPort("127.0.0.1", port)], insecure=True) as client,
        ThreadPoolExecutor(CONCURRENT_CELLS_MAX) as pool,
    ):
        create_fast_repository(lab.host(1).outside_path("/var/lib/nas"), tmp_path)
        add_backup_target(cluster)
        homes = {"cli": lab.host(2), "api": lab.host(3)}
        interfaces = [Interface(name, cluster, client, home) for name, home in homes.items()]
        databases = [Database(item, kind, tmp_path) for kind in KINDS for item in interfaces]
        for event in TABLE:
            start_s, drained = time.monotonic(), interfaces if event == "drain" else ()
            if event == "node_removal":  # without tasks, only the data is a reason to refuse
                list(pool.map(Database.stop, databases))
                list(pool.map(Interface.remove_node, interfaces))
            for interface in drained:
                interface.drain()
            results = list(pool.map(Database.check, databases, [event] * len(databases)))
            assert not any(results), "\n".join(filter(None, results))
            for interface in drained:
                client.update_node(interface.home.name, availability=Availability.ACTIVE)
            print(f"{event}: {time.monotonic() - start_s:.0f} s")
