"""Replacing the CA and renewing certificates interrupts no request and no stream.

After the CA is replaced, each node renews its certificate once because of its age, or as often as
the variable DRAY_TEST_RENEWALS says: with 7, three nodes renew more than 20 times in 5 minutes.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

import pytest

from dray.host.layout import HostLayout
from tests.e2e.cluster import API_PORT, DRAY
from tests.e2e.hosts import TOKEN, Machines, machines
from tests.lab import Host, Lab
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for

LIFE_S: Final = 60.0  # of a certificate; the shortest that a scheduler takes
RENEWALS: Final = int(os.environ.get("DRAY_TEST_RENEWALS", "1"))
LOOK_EVERY_S: Final = 3.0
NODE_FILES: Final = HostLayout().node_tls_files
# The client writes a line for each request: its number, and who has answered.
COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/web:1
    stop_grace_period: 1s
    deploy: {mode: global}
  client:
    image: dray-test/busybox:1
    stop_grace_period: 0s
    command:
      - sh
      - -c
      - |
        while n=$$((n + 1)); do
          echo "$$n $$(timeout 5 wget -q -O - http://web/ || echo '- failed')"
          sleep 0.015
        done
"""
COUNT: Final = "while n=$((n + 1)); do echo $n counted; sleep 0.1; done"
# Prints the certificate of each scheduler, one a line.
SHOWN: Final = """
import ssl, sys
for host in sys.argv[2:]:
    print("".join(ssl.get_server_certificate((host, int(sys.argv[1])), timeout=10).split()))
"""


class Stream:
    """A command that prints numbered lines until it is ended."""

    def __init__(self, folder: Path, name: str, host: Host, *arguments: str) -> None:
        self.name = name
        self._out, self._err = folder / f"{name}.out", folder / f"{name}.err"
        with self._out.open("wb") as out, self._err.open("wb") as err:
            command = [*DRAY, *arguments]
            self._process = host.popen(
                command, stdout=out, stderr=err, environment={"HOME": "/run"}
            )

    def check(self) -> int:
        """Fail if it has ended, or a line is missing, doubled or a failure; return their number."""
        said = self._err.read_text()
        assert self._process.is_running, f"{self.name} has ended: {said}"
        assert not said, f"{self.name} was broken: {said}"
        lines = self._out.read_text().split("\n")[:-1]
        for number, line in enumerate(lines, start=1):
            is_next = re.fullmatch(rf"{number} [\w.-]+", line)
            assert is_next, f"{self.name}, line {number}: {line!r}"
        return len(lines)

    def end(self) -> None:
        """End the command."""
        self._process.end()


class Renewals:
    """Counts the certificates that nodes and schedulers get from the new CA alone."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._certificates: defaultdict[str, set[str]] = defaultdict(set)

    def count(self) -> dict[str, int]:
        """Return the number of renewals by name, without those that the new CA has caused."""
        addresses = [host.address for host in self._lab.hosts]
        asked = [sys.executable, "-c", SHOWN, str(API_PORT), *addresses]
        shown = self._lab.switch_exec(asked).stdout.split()
        for host, certificate in zip(self._lab.hosts, shown, strict=True):
            self._certificates[f"{host.name}, scheduler"].add(certificate)
            seen = self._certificates[f"{host.name}, node"]
            if host.outside_path(NODE_FILES.ca).read_text().count("BEGIN CERTIFICATE") == 1:
                seen.add(host.outside_path(NODE_FILES.key).read_text())  # it holds the certificate
        return {name: len(seen) - 1 for name, seen in self._certificates.items()}


@pytest.mark.slow
@pytest.mark.timeout(600 + RENEWALS * LIFE_S)
def test_certificate_renewals_interrupt_no_requests_or_streams(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """Logs and a command also outlast the certificates with which they were opened."""
    lab = lab_factory(3)
    first = lab.hosts[0]
    with machines(lab, DRAY_SCHEDULER_CERTIFICATE_LIFE_S=f"{LIFE_S:g}") as made:
        _cluster(made)
        person = _log_in(made)
        followed = ("logs", "--follow", "--tail", "all", "--no-log-prefix", "shop/client")
        streams = [
            Stream(tmp_path, "logs", person, *followed),
            Stream(tmp_path, "exec", person, "exec", "shop/client", "sh", "-c", COUNT),
        ]
        renewals = Renewals(lab)

        def have_renewed(expiry_s: float) -> bool:
            made.json(person, "node", "ls")  # a user's certificate is renewed by using it
            counts = renewals.count()
            print(counts, [stream.check() for stream in streams])
            return min(counts.values()) >= RENEWALS and time.monotonic() > expiry_s

        def authority() -> Any:
            return made.json(person, "cluster", "ca", "show")

        try:
            wait_for(lambda: all(stream.check() for stream in streams), "the streams are open")
            expiry_s = time.monotonic() + LIFE_S  # of every certificate that is in use by now
            made.dray(person, "cluster", "ca", "replace")
            wait_for(
                lambda: authority()["authorities"][0]["signing"],
                "the new authority signs",
                poll_s=1.0,
            )
            made.dray(first, "context", "renew")  # of who has made the cluster
            wait_for(
                lambda: not any(authority()[each] for each in ("nodes", "users", "managers")),
                "nobody needs the old authority",
                deadline_s=LIFE_S,
                poll_s=1.0,
            )
            made.dray(person, "cluster", "ca", "replace", "--finish")
            wait_for(
                lambda: not authority()["managers"],
                "etcd's servers trust the new one alone",
                deadline_s=LIFE_S,
                poll_s=1.0,
            )
            wait_for(
                lambda: have_renewed(expiry_s),
                f"all have renewed {RENEWALS} times",
                deadline_s=(RENEWALS + 1) * LIFE_S,
                poll_s=LOOK_EVERY_S,
            )
            assert len(authority()["authorities"]) == 1
            lines = {stream: stream.check() for stream in streams}
            wait_for(
                lambda: all(stream.check() > count for stream, count in lines.items()),
                "the streams go on",
            )
        finally:
            for stream in streams:
                stream.end()


def _cluster(made: Machines) -> None:
    """Make a cluster of three managers with short-lived certificates, and a project on it."""
    first, *others = made.lab.hosts
    told = made.dray(first, "init", "--no-encryption", "--advertise", first.address)
    worker, manager = TOKEN.findall(told)
    for host in others:
        place = ("--manager", "--advertise", host.address)
        made.dray(host, "join", first.address, *place, DRAY_TOKEN=manager)
    # `dray init` issues the first one itself, for the usual time.
    made.dray(first, "join", first.address, DRAY_TOKEN=worker)
    wait_for(
        lambda: [each["condition"] for each in made.json(first, "node", "ls")] == ["ready"] * 3,
        "all machines are ready",
        deadline_s=60.0,
        poll_s=0.5,
    )
    first.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
    made.dray(first, "up", "-f", "/run/compose.yaml", "--timeout", "60s")


def _log_in(made: Machines) -> Host:
    """Let a person use the cluster from a host whose scheduler does not lead, and return it."""
    first, *others = made.lab.hosts
    leader = made.json(first, "status")["leader"]["address"].rpartition(":")[0]
    host = next(host for host in others if host.address != leader)
    [token] = TOKEN.findall(made.dray(first, "user", "add", "ann", "--role", "admin"))
    made.dray(host, "login", host.address, DRAY_TOKEN=token)
    return host
