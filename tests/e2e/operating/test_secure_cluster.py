"""`dray init` and `dray join` make a cluster in which every link shows a certificate."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

import pytest

from dray.scheduler.features.cluster_backups.feature import BackupConfig, backup_command
from tests.e2e.cluster import Failed
from tests.e2e.hosts import Machines, machines
from tests.lab import Host, Lab
from tests.lab.bundle import find_python
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for

COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/web:1
    secrets: [password]
    stop_grace_period: 1s
    deploy: {mode: global}
secrets:
  password: {environment: PASSWORD}
"""
SECRET: Final = "correct-horse-battery"
OPEN: Final = {"0.0.0.0", "*", "[::]"}  # noqa: S104
# Says what somebody without a certificate gets from a port: by TLS, then in plain text. A TLS alert
# is nothing.
STRANGER: Final = r"""
import socket, ssl, sys
host, port = sys.argv[1], int(sys.argv[2])
context = ssl.create_default_context()
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
context.set_alpn_protocols(["h2", "http/1.1"])
got = b""
for greeting in (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0", b"GET / HTTP/1.0\r\n\r\n"):
    for is_tls in (True, False):
        try:
            with socket.create_connection((host, port), 3) as plain:
                peer = context.wrap_socket(plain) if is_tls else plain
                peer.sendall(greeting)
                answer = peer.recv(1000)
                got += b"" if not is_tls and answer[:1] == b"\x15" else answer
        except OSError:
            pass
print(got or "nothing")
"""


@pytest.mark.timeout(900)
def test_init_and_join_form_a_three_node_tls_cluster_that_runs_a_project(
    lab_factory: LabFactory,
) -> None:
    """Three commands, a project on it, nothing that a stranger could read, and a way back."""
    lab = lab_factory(3)
    first, second, third = lab.hosts
    with machines(lab) as made:
        worker, manager = made.form(managers=2)
        wait_for(
            lambda: [each["condition"] for each in made.json(first, "node", "ls")] == ["ready"] * 3,
            "all machines are ready",
            deadline_s=60.0,
        )

        first.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
        made.dray(first, "up", "-f", "/run/compose.yaml", "--timeout", "60s", PASSWORD=SECRET)
        tasks = made.json(first, "ps")
        assert {task["node"] for task in tasks} == {host.name for host in lab.hosts}
        for host in lab.hosts:
            [web] = host.containers("dray.service=web")
            assert web.exec_run(["cat", "/run/secrets/password"]).output == SECRET.encode()

        _nothing_answers_strangers(lab)
        _nobody_reads_secrets(lab, (SECRET, worker, manager))

        refused = made.dray(third, "join", first.address, check=False, DRAY_TOKEN=worker[:-4])
        assert "incomplete" in refused
        # The machine is in the cluster already: a token renews its certificate.
        again = made.dray(third, "join", first.address, DRAY_TOKEN=worker)
        assert "new certificate" in again
        assert "logged in as admin" in made.dray(second, "cluster", "recover-admin")
        wait_for(
            lambda: f"root on {second.name}" in made.dray(second, "events", "--warnings"),
            "the recovery is audited",
        )
        _comes_back_from_its_own_backup(made, first)


@pytest.mark.timeout(900)
def test_a_lost_manager_is_removed_from_etcd_and_a_new_one_joins(lab_factory: LabFactory) -> None:
    """Writes go on without it, one command forgets it, and another machine takes its place."""
    lab = lab_factory(3)
    first, _, third = lab.hosts
    with machines(lab) as made:
        _, manager = made.form(managers=3)

        def servers() -> int:
            return len(made.json(first, "status")["etcd"])

        assert servers() == 3
        third.power_off()
        made.dray(first, "node", "rm", third.name, "--force")
        assert servers() == 2, "its server is forgotten"

        third.boot()
        third.exec(["sh", "-c", "rm -rf /etc/dray /var/lib/dray"])
        made.run(third)
        made.join(third, manager, is_manager=True)
        assert servers() == 3, "its successor is a server"
        first.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
        made.dray(first, "up", "-f", "/run/compose.yaml", "--timeout", "60s", PASSWORD=SECRET)


def _comes_back_from_its_own_backup(made: Machines, manager: Host) -> None:
    """Save the cluster as a scheduler does every day, lose a project, and restore it."""
    data = "/var/lib/dray/manager"
    plan = BackupConfig(
        Path(data, "backups"), hour_utc=2, keep_count=7, key_file=Path(data, "secrets.key")
    )
    manager.exec(["mkdir", str(plan.directory)])
    command = [find_python() if word == sys.executable else word for word in backup_command(plan)]
    manager.exec(command, environment={"HOME": "/run"})
    [backup] = manager.outside_path(plan.directory).iterdir()
    assert SECRET.encode() not in backup.read_bytes()
    made.dray(manager, "down", "-p", "shop")
    made.end()
    # Nobody is there to type a passphrase.
    made.dray(manager, "cluster", "restore-state", str(plan.directory / backup.name))
    made.run(manager)
    wait_for(
        lambda: [each["name"] for each in made.json(manager, "ls")] == ["shop"],
        "the project is back",
        deadline_s=90.0,
        ignore=(Failed,),
    )
    assert [path.name for path in manager.outside_path(plan.directory).iterdir()] == [backup.name]


def _nothing_answers_strangers(lab: Lab) -> None:
    """Connect from the switch to every port that listens beyond a host: without a certificate."""
    for host in lab.hosts:
        shown = host.exec(["ss", "-Hltn"]).stdout.splitlines()
        listening = {line.split()[3].rpartition(":") for line in shown}
        ports = {int(port) for address, _, port in listening if address in OPEN | {host.address}}
        assert 7401 in ports
        for port in sorted(ports):
            answer = lab.switch_exec([sys.executable, "-c", STRANGER, host.address, str(port)])
            assert answer.stdout.split() == ["nothing"], f"{host.name}:{port}"


def _nobody_reads_secrets(lab: Lab, secrets: tuple[str, ...]) -> None:
    """Look for secrets in etcd's files, in logs and in the command lines of all processes."""
    for host in lab.hosts:
        for place in ("/var/lib/dray/manager/etcd", "/var/lib/dray/log"):
            folder = host.outside_path(place)
            for path in folder.rglob("*") if folder.exists() else ():
                content = path.read_bytes() if path.is_file() else b""
                for secret in secrets:
                    assert secret.encode() not in content, path
        lines = host.exec(["sh", "-c", "cat /proc/[0-9]*/cmdline | tr '\\0' ' '"]).stdout
        for secret in secrets:
            assert secret not in lines
