"""Records what really runs: from each engine's events, and from the kernel's cgroups.

The cgroups also tell the truth while an engine hangs or a host loses power. Nothing here asks dray.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import socket
import statistics
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

from benchmarks.soak.history import Exited, Health, Load, Record, Recorder, Signalled, Started
from benchmarks.soak.timeline import PROXY, resolve_service
from tests.lab.host import Host

POLL_INTERVAL_S: Final = 0.2
_ID_LENGTH: Final = 12  # as `docker ps` shows it
_FILTERS: Final = {"type": ["container"], "event": ["start", "kill", "die", "health_status"]}


def parse_event(host: str, event: dict[str, Any]) -> Record | None:
    """Convert an engine's event; None for containers that are no tasks."""
    at, action = event["timeNano"] / 1e9, event["Action"]
    container, labels = event["Actor"]["ID"][:_ID_LENGTH], event["Actor"]["Attributes"]
    # `volume verify` runs a copy of a task on restored data.
    if "dray.service" not in labels or labels["name"].startswith("dray-verify-"):
        return None
    if action == "start":
        service = PROXY if labels["dray.project"] == "dray-ingress" else labels["dray.service"]
        slot, task = int(labels["dray.slot"]), labels["dray.task-id"]
        release, attempt = labels.get("shop.release", ""), int(labels["dray.attempt"])
        return Started(at, container, host, service, slot, task, release, attempt)
    if action.startswith("health_status"):
        return Health(at, container, action == "health_status: healthy")
    return Signalled(at, container) if action == "kill" else Exited(at, container)


def list_processes(host: Host) -> dict[str, list[int]]:
    """Return the processes of each container that runs on a host."""
    directories = [Path(path) for path in host.lab.cgroups.directories(host.name, "docker")]
    parent = next((path for path in directories if "pids" in path.parts), directories[0])
    processes = {}
    with contextlib.suppress(OSError):  # the host is off
        for cgroup in parent.iterdir():
            with contextlib.suppress(OSError):  # a file, or the container has just exited
                if pids := (cgroup / "cgroup.procs").read_text().split():
                    processes[cgroup.name[:_ID_LENGTH]] = [int(pid) for pid in pids]
    return processes


class Observer:
    """Threads that record the containers of all hosts, and the machine's load."""

    def __init__(self, hosts: list[Host], recorder: Recorder) -> None:
        self._hosts = hosts
        self._recorder = recorder
        self._stopping = threading.Event()
        self._sockets: dict[str, socket.socket] = {}
        self._started: dict[str, Started] = {}
        self._last_seen: dict[str, float] = {}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Observe until the end of the block."""
        threads = [threading.Thread(target=self._follow, args=[host]) for host in self._hosts]
        threads.append(threading.Thread(target=self._poll))
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stopping.set()
            while any(thread.is_alive() for thread in threads):
                for connection in list(self._sockets.values()):
                    with contextlib.suppress(OSError):
                        connection.shutdown(socket.SHUT_RDWR)
                time.sleep(POLL_INTERVAL_S)

    def running_containers(self, service: str) -> list[Started]:
        """Return the containers of a service that run now."""
        return [
            start
            for start in list(self._started.values())
            if resolve_service(start.service) == service and start.container in self._last_seen
        ]

    def _follow(self, host: Host) -> None:
        """Record an engine's events, across reboots. The engine replays what was missed."""
        since = "1"
        while not self._stopping.wait(POLL_INTERVAL_S):
            with contextlib.suppress(OSError, http.client.HTTPException):
                for event in self._stream_events(host, since):
                    since = f"{event['timeNano'] / 1e9:.6f}"
                    record = parse_event(host.name, event)
                    if isinstance(record, Started):
                        self._started[record.container] = record
                    if record is not None:
                        self._recorder.add(record)

    def _stream_events(self, host: Host, since: str) -> Iterator[dict[str, Any]]:
        with contextlib.closing(http.client.HTTPConnection("docker")) as connection:
            connection.sock = self._sockets[host.name] = socket.socket(socket.AF_UNIX)
            connection.sock.connect(str(host.docker_socket))
            query = urlencode({"since": since, "filters": json.dumps(_FILTERS)})
            connection.request("GET", f"/events?{query}")
            with connection.getresponse() as response:
                yield from (json.loads(line) for line in response if line.endswith(b"\n"))

    def _poll(self) -> None:
        runnable: list[int] = []
        while not self._stopping.wait(POLL_INTERVAL_S):
            before = time.time()
            alive = {container for host in self._hosts for container in list_processes(host)}
            for container in self._last_seen.keys() - alive:
                self._recorder.add(Exited(time.time(), container, self._last_seen[container]))
            self._last_seen = dict.fromkeys(alive, before)
            runnable.append(int(Path("/proc/loadavg").read_text().split()[3].split("/")[0]))
            if len(runnable) * POLL_INTERVAL_S >= 1:
                per_core = statistics.fmean(runnable) / (os.cpu_count() or 1)
                self._recorder.add(Load(before, round(per_core, 1)))
                runnable.clear()
