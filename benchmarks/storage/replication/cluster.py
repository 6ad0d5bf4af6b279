"""Runs three replicated databases with their clients on lab hosts, and checks what they lose."""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import os
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from benchmarks.soak import images
from benchmarks.storage.backups import bank
from dray.units import parse_duration
from tests.e2e.cluster import Failed
from tests.e2e.hosts import Machines, machines
from tests.lab import Host, Lab, LabError
from tests.lab.wait import wait_for

HERE: Final = Path(__file__).parent
BEATS: Final = "/var/lib/beats"
PORTS: Final = {"postgres": 8001, "sqlite": 8002, "pair": 8003}  # by volume
VOLUME_LOSS_S: Final = 60.0
SETTLE_TIMEOUT_S: Final = 240.0
# Each container that can write to a volume appends the time to its own file on its host.
BEAT: Final = (
    f"mkdir -p /host{BEATS}; (while read now _ </proc/uptime; do echo $$now; sleep 0.25; done"
    f" >>/host{BEATS}/$$0.$$(cat /proc/sys/kernel/random/uuid) &); exec $$@"
)
COMPOSE: Final = f"""
name: bank
x-ledger: &ledger
  image: {images.APP}
  init: true
  restart: always
  secrets: [db_password]
  configs: [{{source: bank, target: /bank.py}}, {{source: ledger, target: /ledger.py}}]
  x-dray: &failover {{volume_loss: {VOLUME_LOSS_S:g}s, failover_delay: 0s}}
services:
  pg:
    image: dray-test/postgres:1
    command: [sh, -c, '{BEAT}', postgres, /entrypoint]
    restart: always
    secrets: [db_password]
    volumes: ["postgres:/data", "/:/host"]
    x-dray: *failover
  postgres:
    <<: *ledger
    command: [python3, /ledger.py, postgres]
    volumes: ["postgres:/unused:ro"]  # keeps it on the database's node
    ports: ["{PORTS["postgres"]}:8000"]
  sqlite:
    <<: *ledger
    command: [sh, -c, '{BEAT}', sqlite, python3, /ledger.py, sqlite]
    volumes: ["sqlite:/data", "/:/host"]
    ports: ["{PORTS["sqlite"]}:8000"]
  pair:
    <<: *ledger
    command: [sh, -c, '{BEAT}', pair, python3, /ledger.py, sqlite]
    volumes: ["pair:/data", "pair-log:/log", "/:/host"]
    ports: ["{PORTS["pair"]}:8000"]
volumes:
  postgres: &replicated {{x-dray: {{copies: 2, every: 15s}}}}
  sqlite: *replicated
  pair: *replicated
  pair-log: *replicated
configs: {{bank: {{file: /run/bank.py}}, ledger: {{file: /run/ledger.py}}}}
secrets: {{db_password: {{file: /run/password}}}}
"""
_SAVED_LOGIN: Final = "/var/lib/login"  # a power cut empties /run
_FAILOVER: Final = re.compile(r"volume bank/(\S+) failed over .*at most (\S+) of writes")
_FETCH: Final = (
    "import sys, urllib.request as r;"
    "print(r.build_opener(r.ProxyHandler({})).open(sys.argv[1], timeout=20).read().decode())"
)


class Bank:
    """The cluster.

    Attributes:
        violations: Broken promises, one sentence each.
    """

    def __init__(self, made: Machines) -> None:
        """Wrap hosts that run `dray daemon`."""
        self.made = made
        self.lab = made.lab
        self.violations: list[str] = []
        self._checked = dict.fromkeys(PORTS, 0)  # number of the last write that was compared
        self._last_event = 0

    def dray(self, *arguments: str) -> str:
        """Run a command."""
        return self.made.dray(self.lab.host(1), *arguments)

    def boot(self, host: Host) -> None:
        """Switch a host on again."""
        host.boot()
        if host.index == 1:
            host.exec(["cp", "-aT", _SAVED_LOGIN, "/run/.config"])
        self.made.run(host, DRAY_SCHEDULER_LOG_LEVEL="debug")

    def list_processes(self, host: Host, text: str) -> list[int]:
        """Return a host's processes, outside containers, whose command line contains a text."""
        pids = []
        for pid in self.lab.cgroups.processes(host.name, "user"):
            with contextlib.suppress(OSError):
                if text in Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " "):
                    pids.append(pid)
        return pids

    def signal(self, host: Host, text: str, number: int) -> None:
        """Signal those processes."""
        for pid in self.list_processes(host, text):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def read_writes(self, name: str) -> list[tuple[int, float, float]]:
        """Return a database's acknowledged writes: number, and times of request and response."""
        lines = (self.lab.directory / f"{name}.writes").read_text().split("\n")[:-1]
        return [(int(a), float(b), float(c)) for a, b, c in map(str.split, lines)]

    def measure_outage_s(self, name: str, since_s: float) -> float:
        """Return the longest time in which a database acknowledged nothing."""
        times = [acked_s for _, _, acked_s in self.read_writes(name) if acked_s > since_s]
        return max(b - a for a, b in itertools.pairwise((since_s, *times, time.monotonic())))

    def list_writers(self, name: str) -> list[tuple[float, float, str]]:
        """Return when each container of a volume ran, and on which host."""
        return sorted(
            (float(beats[0]), float(beats[-1]), host.name)
            for host in self.lab.hosts
            for path in host.outside_path(BEATS).glob(f"{name}.*")
            if (beats := path.read_text().split("\n")[:-1])
        )

    def measure_overlap_s(self) -> float:
        """Return for how long two hosts ran writers of one volume, in all."""
        return sum(
            max(0.0, min(one[1], other[1]) - other[0])
            for name in PORTS
            for one, other in itertools.combinations(self.list_writers(name), 2)
            if one[2] != other[2]
        )

    def settle(self) -> dict[str, Host]:
        """Wait until all databases respond and would fail over; return their hosts."""
        began_s = time.monotonic()

        def find() -> dict[str, Host] | None:
            if not all(
                writes and writes[-1][1] > began_s for writes in map(self.read_writes, PORTS)
            ):
                return None
            listed = self.made.json(self.lab.host(1), "volume", "ls")
            nodes = self.made.json(self.lab.host(1), "node", "ls")
            armed = {
                item["key"]: item["node"]
                for item in listed
                if item["replication"] and item["replication"]["is_failover_armed"]
            }
            if not armed.keys() >= PORTS.keys() or any(item["is_stale"] for item in listed):
                return None
            if any(node["condition"] != "ready" for node in nodes):
                return None
            for item in listed:
                if ".diverged" in item["key"]:
                    self.dray("volume", "rm", f"bank/{item['key']}", "-y", "-n", item["node"])
            hosts = {host.name: host for host in self.lab.hosts}
            return {name: hosts[armed[name]] for name in PORTS}

        what = "all databases respond, and would fail over"
        return wait_for(find, what, deadline_s=SETTLE_TIMEOUT_S, poll_s=1.0, ignore=(Failed,))

    def check(self, label: str) -> dict[str, dict[str, float]]:
        """Compare the databases with what they acknowledged; return the new failovers."""
        events = self.made.json(self.lab.host(1), "events", "--tail", "200")
        bounds_s: dict[str, float] = {}
        for event in events:
            if event["sequence"] > self._last_event and (
                match := _FAILOVER.match(event["message"])
            ):
                bound_s = parse_duration(match[2])
                bounds_s[match[1]] = bounds_s.get(match[1], 0.0) + bound_s
                if bound_s > VOLUME_LOSS_S:
                    self.violations.append(f"{label}: {event['message']}")
        self._last_event = max(event["sequence"] for event in events)
        failovers = {}
        for name in PORTS:
            writes = [item for item in self.read_writes(name) if item[0] > self._checked[name]]
            state = self._fetch(name, f"check/{self._checked[name]}")
            present = set(state["numbers"])
            lost = [item for item in writes if item[0] not in present]
            lost_s = lost[-1][1] - lost[0][2] if lost else -math.inf
            if not state["is_sound"]:
                self.violations.append(f"{label}: {name} is not sound")
            if lost and (name not in bounds_s or lost_s > bounds_s[name]):
                stated = bounds_s.get(name)
                self.violations.append(f"{label}: {name} lost {lost_s:.1f} s; stated: {stated}")
            if name in bounds_s:
                failovers[name] = {"lost_s": max(lost_s, 0.0), "stated_s": bounds_s[name]}
            self._checked[name] = self._find_safe_number(name, lost)
        return failovers

    def _find_safe_number(self, name, lost) -> int:
        """Return up to where nothing is compared again; a later failover may lose recent writes."""
        limit_s = time.monotonic() - 2 * VOLUME_LOSS_S
        old = [number for number, sent_s, _ in self.read_writes(name) if sent_s < limit_s]
        return max([self._checked[name], *old[-1:], *(item[0] for item in lost[-1:])])

    def _fetch(self, name: str, path: str) -> dict:
        url = f"http://{self.lab.host(1).address}:{PORTS[name]}/{path}"
        return wait_for(
            lambda: json.loads(
                self.lab.switch_exec([sys.executable, "-S", "-c", _FETCH, url]).stdout
            ),
            f"{name} responds",
            deadline_s=60.0,
            ignore=(LabError,),
        )


@contextlib.contextmanager
def start_bank() -> Iterator[Bank]:
    """Run three managers with the databases, and a client for each."""
    images.install_tools()
    archives = images.build_archives()
    with Lab.up(3, images=()) as lab, machines(lab, DRAY_SCHEDULER_LOG_LEVEL="debug") as made:
        for host, archive in itertools.product(lab.hosts, archives):
            host.load_images(archive)
        made.form(3)
        lab.host(1).exec(["cp", "-a", "/run/.config", _SAVED_LOGIN])
        files = {
            "compose.yaml": COMPOSE,
            "password": "bank",
            "bank.py": Path(bank.__file__).read_text(),
            "ledger.py": (HERE / "ledger.py").read_text(),
        }
        for name, text in files.items():
            lab.host(1).exec(["tee", f"/run/{name}"], stdin_text=text)
        made.dray(lab.host(1), "up", "-f", "/run/compose.yaml", "--timeout", "200s")
        with contextlib.ExitStack() as stack:
            for name, port in PORTS.items():
                log = stack.enter_context((lab.directory / f"{name}.writes").open("wb"))
                command = [sys.executable, "-S", HERE / "client.py", str(port)]
                client = lab.switch_popen([*command, *(h.address for h in lab.hosts)], stdout=log)
                stack.callback(client.terminate)
            yield Bank(made)
