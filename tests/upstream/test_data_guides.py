"""Every command block of the four guides on data works, as its page shows it, on one cluster.

The test supplies what the prose asks of the reader, such as a lost host, and checks the data.
A directory stands in for S3, a shell script for PostgreSQL, `dray join` for set-up over ssh, and
`dray daemon` for systemd. Flags answer the commands' questions. `pytest -s` prints a transcript.
"""

from __future__ import annotations

import re
import shlex
import textwrap
from pathlib import Path
from typing import Final

import pytest
import yaml

from tests.e2e.cluster import DRAY, Failed
from tests.e2e.hosts import TOKEN, machines
from tests.lab.images import BUSYBOX, Image
from tests.lab.wait import wait_for

GUIDES: Final = Path(__file__).parents[2] / "docs/guides"
PAGES: Final = ("volumes", "backups", "replication", "recovery")
BLOCK: Final = re.compile(r"^ *```(\w+)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
ASKS_TO_CONFIRM: Final = re.compile(r"volume (restore|rm|failover|fork)|--with-data|recover-quorum")
ASKS_FOR_PASSPHRASE: Final = re.compile(r"backup-target add|cluster (save|restore)-state")
PASSPHRASE: Final = "correct horse battery"
TIMEOUT_S: Final = 120.0
DATA: Final = "/var/lib/postgresql/data"
# It writes all the time, so that a lost node has writes that its replica lacks.
SERVER: Final = f"trap exit TERM; while :; do echo >>{DATA}/log; sleep 0.2; done"
POSTGRES: Final = Image(
    "postgres:17",
    files={"/bin/pg_isready": f"#!/bin/sh\ntest -s {DATA}/log\n"},
    config={"Cmd": ["sh", "-c", SERVER]},
)
# The pages' YAML is merged into this. Labels steer the database to the nodes that they name.
COMPOSE: Final = """
services:
  db:
    healthcheck: {interval: 1s}
    deploy: {placement: {constraints: [node.labels.db != never]}, update_config: {monitor: 0s}}
  web:
    image: dray-test/busybox:1
    command: [sleep, 1d]
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.hostname == host1]}, update_config: {monitor: 0s}}
"""


def read_sections():
    """Return the code blocks of the pages as (language, text), by the heading above them."""
    text = "".join((GUIDES / f"{page}.md").read_text() for page in PAGES)
    _, *parts = re.split(r"^#+ (.+)\n", text, flags=re.MULTILINE)
    assert len(set(parts[::2])) == len(parts[::2]), "two sections have one heading"
    return dict(zip(parts[::2], map(BLOCK.findall, parts[1::2]), strict=True))


def merge(base, override):
    """Merge two Compose documents."""
    if not (isinstance(base, dict) and isinstance(override, dict)):
        return override
    return base | {key: merge(base.get(key), value) for key, value in override.items()}


class Reader:
    """Types the pages' commands in a directory that all hosts see."""

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.directory = directory
        self.computer = cluster.lab.host(1)
        self.unread = read_sections()
        self.replacements = {"--at 24h": "--at 1s"}
        self._project = {}
        self._stopped = set()
        (directory / "passphrase").write_text(PASSPHRASE)

    def follow(self, heading, count=None):
        """Carry out the next blocks of a section, or all that are left."""
        blocks = self.unread[heading]
        assert blocks
        for language, text in blocks[:count]:
            if language == "yaml":
                self.edit(textwrap.dedent(text))
                continue
            prompt = r"\$ " if language == "console" else ""
            for line in re.findall(rf"^ *{prompt}(\S.*)", text, re.MULTILINE):
                command, _, comment = line.partition("#")
                for index in re.findall(r"host(\d)", comment) or [self.computer.index]:
                    self._type(command.strip(), self.cluster.lab.host(int(index)))
        del blocks[:count]

    def _type(self, command, host):
        if command.startswith("systemctl stop "):
            self.cluster.lab.cgroups.kill(host.name, "user")
            self._stopped.add(host.name)
        elif command.startswith("systemctl start "):
            self.cluster.run(host)
            self.wait_for_output("dray node ls", rf"{host.name} +manager +ready")
        elif command.startswith("dray node add --manager "):
            self.add_manager(int(command[-1]))
        elif command.startswith("dray volume rm "):  # busy while a restored volume is converted
            self.wait_for_output(command, "removed")
        else:
            if command.startswith("dray join ") and host.name in self._stopped:
                self.cluster.run(host)
            self.run(command, host)

    def run(self, command, host=None):
        """Run a command with the lab's values in place of the page's; return its output."""
        lab = self.cluster.lab
        line = re.sub(r"192\.0\.2\.(\d)", lambda match: lab.host(int(match[1])).address, command)
        line = re.sub(r"s3:\S+", str(self.directory / "target"), line)
        for on_page, in_lab in self.replacements.items():
            line = line.replace(on_page, in_lab)
        if ASKS_TO_CONFIRM.search(line):
            line += " --yes"
        if ASKS_FOR_PASSPHRASE.search(line):
            line += " --passphrase-file passphrase"
        program, *arguments = shlex.split(line)
        result = (host or self.computer).exec(
            [*(DRAY if program == "dray" else [program]), *arguments],
            check=False,
            timeout_s=TIMEOUT_S,
            environment={"HOME": "/run", "DB_PASSWORD": "secret", "RESTIC_PASSWORD": PASSPHRASE},
            cwd=self.directory,
        )
        print(f"$ {command}\n{result.stdout}{result.stderr}", end="", flush=True)
        if result.returncode:
            raise Failed(f"`{command}` exited with {result.returncode}:\n{result.stderr}")
        if command.startswith("dray token"):
            self.replacements["DRAY-1-…"] = TOKEN.findall(result.stdout)[0]
        return result.stdout

    def edit(self, text):
        """Merge YAML into the Compose file."""
        self._project = merge(self._project, yaml.safe_load(text))
        (self.directory / "compose.yaml").write_text(yaml.safe_dump(self._project))

    def wait_for_output(self, command, pattern):
        """Repeat a command until its output matches; return the match."""
        return wait_for(
            lambda: re.search(pattern, self.run(command)),
            f"`{command}` prints {pattern}",
            deadline_s=TIMEOUT_S,
            poll_s=1.0,
            ignore=(Failed,),
        )

    def write(self, word):
        """Replace the database's data."""
        self.run(f"dray exec shop/db sh -c 'echo {word} >{DATA}/word'")

    def expect(self, word, project="shop"):
        """Wait until the database runs with this data."""
        command = f"dray exec {project}/db sh -c 'cat {DATA}/word || echo empty'"
        self.wait_for_output(command, f"^{word}$")

    def read_file(self, pattern):
        """Return the content of the one local file that matches."""
        (path,) = self.directory.glob(pattern)
        return path.read_text().strip()

    def add_manager(self, index):
        """Join a host as a manager."""
        token = self.run("dray token --manager").strip()
        self.cluster.join(self.cluster.lab.host(index), token, is_manager=True)

    def switch_off(self, index):
        """Cut a manager's power, and wait until the cluster has noticed."""
        self.cluster.lab.host(index).power_off()
        self.wait_for_output("dray node ls", rf"host{index} +manager +down")

    def switch_on(self, index):
        """Boot a manager, and wait until it is ready."""
        host = self.cluster.lab.host(index)
        host.boot()
        self.cluster.run(host)
        self.wait_for_output("dray node ls", rf"host{index} +manager +ready")


def use_a_volume(reader):
    """Start the database on host2, and move it to host3."""
    reader.run("dray node label host1 db=never")
    reader.run("dray node pause host3")
    reader.follow("Run a database", 1)
    reader.edit(COMPOSE)
    reader.follow("Run a database")
    reader.run("dray node activate host3")
    reader.write("first")
    (reader.directory / "dump.sql").write_text("dump")
    reader.follow("Copy files in or out")
    assert reader.read_file("copy.sql") == "dump"
    reader.follow("Move a volume to another node")
    reader.expect("first")


def back_up_and_restore(reader):
    """Each kind of restore brings the first data back."""
    reader.follow("Set up backups")
    reader.follow("Restore without dray")
    assert reader.read_file("restored/*/word") == "first"
    reader.write("mistake")
    reader.follow("Restore a volume")
    reader.expect("first")
    reader.follow("Restore single files")
    assert reader.read_file("restored.sql") == "dump"
    reader.follow("Use a file instead of a target", 1)
    reader.write("mistake")
    reader.follow("Use a file instead of a target")
    reader.expect("first")


def restore_the_state(reader):
    """A user who was added after the backup is gone, and the data stays."""
    reader.follow("Save the cluster's state")
    reader.run("dray user add latecomer --role viewer")
    reader.follow("The cluster's state")
    assert "latecomer" not in reader.run("dray user ls")
    reader.expect("first")
    reader.run("rm -r /run/.config/dray")
    reader.follow("The admin login")


def lose_a_plain_volume(reader):
    """The backup starts on host2; then host3 returns with newer data."""
    reader.write("newer")
    reader.switch_off(3)
    reader.follow("A node with a volume")
    reader.follow("With a backup")
    reader.expect("first")
    reader.switch_on(3)
    reader.follow("Stale copies")
    assert reader.read_file("stale/word") == "newer"
    reader.expect("newer")


def use_snapshots(reader):
    """Replicate the volume, undo a release, and fork the data."""
    reader.run("dray up -p staging db")
    reader.follow("Set it up")
    reader.wait_for_output("dray volume ls", "ago, failover")
    reader.edit("services: {web: {environment: {RELEASE: two}}}")
    reader.run("dray up")
    reader.write("migrated")
    reader.follow("Roll back a release with its data")
    assert reader.read_file("before-revert/word") == "migrated"
    reader.expect("newer")
    reader.follow("Copy production data to staging")
    reader.expect("newer", "staging")
    reader.run("dray down -p staging --volumes")


def lose_a_replicated_volume(reader):
    """Without automatic failover, the reader promotes the replica."""
    reader.edit("services: {db: {x-dray: {volume_loss: wait}}}")
    reader.run("dray up")
    reader.follow("Move it without loss")
    reader.wait_for_output("dray volume ls", r"host3 \d+ s ago")
    reader.switch_off(2)
    reader.follow("With a replica", 1)
    reader.expect("newer")
    reader.switch_on(2)
    reader.replacements["diverged-N"] = reader.wait_for_output("dray volume ls", r"diverged-\d+")[0]
    reader.follow("With a replica")
    assert reader.read_file("diverged/word") == "newer"


def lose_managers(reader):
    """Replace one manager, then lose two with all copies of the volume."""
    reader.switch_off(2)
    reader.follow("A worker or one manager")
    for index in (3, 4):
        reader.cluster.lab.host(index).power_off()
    reader.follow("Most managers")
    reader.run("dray node label host1 db=allowed")
    reader.follow("With neither")
    reader.expect("empty")


def lose_all_nodes(reader):
    """A new host gets the cluster and the data from the target."""
    saved = re.search(r"backup (\w+)", reader.run("dray backup-target save-state offsite"))
    # The state was restored before, so the command needs a choice.
    reader.replacements["restore-state --from"] = f"restore-state --at {saved[1]} --from"
    reader.computer.power_off()
    reader.computer = reader.cluster.lab.host(5)
    reader.follow("All nodes")
    reader.expect("first")
    reader.follow("Remove a volume")
    assert "pgdata" not in reader.run("dray volume ls host5")  # the lost nodes cannot say


@pytest.mark.timeout(1800)
def test_every_command_in_the_volume_backup_and_recovery_guides_works(lab_factory, tmp_path):
    """Each command succeeds, the data is what the page promises, and no block is left out."""
    with machines(lab_factory(5, images=(BUSYBOX, POSTGRES))) as cluster:
        reader = Reader(cluster, tmp_path)
        reader.run("dray init --no-encryption --advertise 192.0.2.1")
        reader.add_manager(2)
        reader.add_manager(3)
        use_a_volume(reader)
        back_up_and_restore(reader)
        restore_the_state(reader)
        lose_a_plain_volume(reader)
        use_snapshots(reader)
        lose_a_replicated_volume(reader)
        lose_managers(reader)
        lose_all_nodes(reader)
    assert [heading for heading, blocks in reader.unread.items() if blocks] == []
