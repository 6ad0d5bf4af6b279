"""Deploys, uses and observes one application, under either Compose or dray."""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.applications.application import (
    REQUEST_ERRORS,
    Application,
    BadResponse,
    Edit,
    QueueDriver,
)
from benchmarks.applications.checks import MARKER_PATH, Outcome, StatusSample, list_named_markers
from benchmarks.applications.hosts import Checkout, Hosts
from tests.e2e.docker_compose import PROGRAM as COMPOSE
from tests.lab import Host

# On the file system of Docker's volumes, as on a server with one disk. Anywhere else on a lab host,
# an import could not link a single file into a volume, and its service would never fail over.
SERVER_DIRECTORY: Final = Path("/var/lib/docker/sites")
WRITE_INTERVAL_S: Final = 2.0
_WRITE_INTERVAL_MAX_S: Final = 10.0
_PAUSE_PER_WRITE_TIME: Final = 10  # so that slow writes do not saturate the machine
_OUTPUT_CHARACTERS_MAX: Final = 600


@dataclass(frozen=True, slots=True)
class Container:
    """A running container. A restart changes its `pid`, which is that on its host."""

    service: str
    host: Host
    pid: int
    name: str


def apply_edits(directory: Path, path: str, edits: Mapping[Edit, int]) -> str:
    """Return the text of a project's file after the edits, each with its number."""
    text = (directory / path).read_text()
    for edit, number in edits.items():
        if edit.path == path:
            assert edit.old in text, edit
            text = text.replace(edit.old, edit.new.replace("{n}", str(number)))
    return text


class Installation:
    """An application on one side of the comparison, with the writes that it has acknowledged."""

    def __init__(
        self, application: Application, hosts: Hosts, server: Host, timeout_s: float
    ) -> None:
        self.application = application
        self.name = application.name
        self.is_dray = server in hosts.nodes
        self.checkout = Checkout(server, SERVER_DIRECTORY / self.name)
        self.outcome = Outcome()
        self.driver = application.create_driver(server.address)
        self._hosts = hosts
        self._server = server
        self._timeout_s = timeout_s
        self._driver_lock = threading.Lock()
        self._edits: dict[Edit, int] = {}
        self._acknowledged: dict[str, float] = {}
        self._step_number = 0
        self._key_number = 0
        self._earlier_job = ""
        self._earlier_containers: set[Container] = set()
        self._marked: list[Container] = []

    # --- files and commands ---

    def check_out(self, checkout: Checkout, owner: int | None = None) -> None:
        """Create a directory with the project's current files."""
        target = checkout.host.outside_path(checkout.path) if checkout.host else checkout.path
        source = self.application.directory
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
        for edit in self._edits:
            (target / edit.path).write_text(apply_edits(source, edit.path, self._edits))
        if owner is not None:
            for path in (target, *target.rglob("*")):
                os.chown(path, owner, owner)

    def edit(self, edit: Edit, *, undo: bool = False) -> None:
        """Change a file in place, in the directory from which the project is deployed."""
        if undo:
            del self._edits[edit]
        else:
            self._edits[edit] = self._step_number
        text = apply_edits(self.application.directory, edit.path, self._edits)
        path = self.checkout.path / edit.path
        if self.checkout.host:  # only the host sees what is mounted there
            self.checkout.host.exec(["tee", path], stdin_text=text)
        else:
            path.write_text(text)

    def run(
        self, *arguments: str, checkout: Checkout | None = None, may_fail: bool = False
    ) -> bool:
        """Run a command of Compose or dray in the project's directory; return its success."""
        program = self._hosts.machines.program if self.is_dray else (COMPOSE,)
        result = self._hosts.run([*program, *arguments], checkout or self.checkout)
        self.note_output(result)
        if not may_fail:
            self.expect_success(" ".join(arguments), result)
        return not result.returncode

    def note_output(self, result: subprocess.CompletedProcess[str]) -> None:
        """Record the markers that a command says it discards."""
        named = list_named_markers(result.stdout + result.stderr)
        self.outcome.named_markers |= {
            c.service for c in self._marked if named & {c.name, f"{self.name}/{c.service}"}
        }

    def expect_success(self, command: str, result: subprocess.CompletedProcess[str]) -> None:
        """Record a command if it has failed."""
        if result.returncode:
            output = (result.stdout + result.stderr).strip()[-_OUTPUT_CHARACTERS_MAX:]
            message = f"`{command}` exited with {result.returncode}: {output}"
            self.outcome.failed_commands.append(message)

    def up(self, *flags: str, checkout: Checkout | None = None, may_fail: bool = False) -> bool:
        """Deploy the project, and return whether the command has succeeded."""
        wait = ("--timeout", f"{2 * self._timeout_s:.0f}s") if self.is_dray else ("-d",)
        return self.run("up", *wait, *flags, checkout=checkout, may_fail=may_fail)

    def restart(self) -> None:
        """Restart the containers as Compose does, unless `--tree` has a dray that cannot."""
        has_flag = self.is_dray and "--in-place" in self._hosts.dray("restart", "--help").stdout
        self.run("restart", *(("--in-place",) if has_flag else ()))

    def install(self) -> None:
        """Deploy the project for the first time, and complete the application's set-up."""
        self.check_out(self.checkout)
        self.up()
        self._require([self.driver.set_up, self.driver.check], 2 * self._timeout_s)

    def list_containers(self) -> set[Container]:
        """Ask the engines for the project's running containers."""
        prefix = "dray" if self.is_dray else "com.docker.compose"
        hosts = self._hosts.nodes if self.is_dray else [self._server]
        return {
            Container(
                container.labels[f"{prefix}.service"],
                host,
                container.attrs["State"]["Pid"],
                container.name,
            )
            for host in hosts
            if host.is_on()
            for container in host.containers(f"{prefix}.project={self.name}", f"{prefix}.service")
            if container.status == "running"
        }

    # --- requests ---

    def _attempt(self, request: Callable[[], object]) -> Exception | None:
        try:
            with self._driver_lock:
                request()
        except REQUEST_ERRORS as error:
            self._hosts.log(f"{self.name} at {self.driver.address}: {error!r}")
            return error
        return None

    def _retry(self, request: Callable[[], object], timeout_s: float) -> Exception | None:
        """Repeat a request until it succeeds; return the last error if it never does."""
        error = None

        def succeeds() -> bool:
            nonlocal error
            error = self._attempt(request)
            return error is None

        self._hosts.poll(succeeds, timeout_s)
        return error

    def _require(self, requests: Sequence[Callable[[], object]], timeout_s: float) -> None:
        """Record the first request that keeps failing. After that, the step waits for no other."""
        for request in requests:
            if not self.outcome.error and (error := self._retry(request, timeout_s)):
                self.outcome.error = repr(error)

    def wait_until_working(self, timeout_s: float) -> bool:
        """Return whether the application works within this time."""
        return self._retry(self.driver.check, timeout_s) is None

    def _create_key(self) -> str:
        self._key_number += 1
        return f"s{self._step_number:03}n{self._key_number:03}"

    def _write_once(self) -> None:
        key = self._create_key()
        self.driver.write(key)
        self._acknowledged[key] = time.monotonic()

    def write(self) -> str:
        """Write one record, and return its key; empty if the application accepts none."""
        self._require([self._write_once], self._timeout_s)
        return "" if self.outcome.error else next(reversed(self._acknowledged))

    def write_until(self, done: threading.Event) -> None:
        """Keep writing, as the application's users do during a step."""
        pause_s = WRITE_INTERVAL_S
        while not done.wait(min(max(pause_s, WRITE_INTERVAL_S), _WRITE_INTERVAL_MAX_S)):
            began_at_s = time.monotonic()
            error = self._attempt(self._write_once)
            pause_s = 0 if error else _PAUSE_PER_WRITE_TIME * (time.monotonic() - began_at_s)
            if isinstance(error, ConnectionRefusedError):
                self.outcome.refused_connections += 1

    def forget(self, key: str) -> bool:
        """Stop expecting a write, and return whether the application still has it."""
        del self._acknowledged[key]
        found: set[str] = set()
        self._retry(lambda: found.update(self.driver.read([key])), self._timeout_s)
        return key in found

    def _enqueue(self, driver: QueueDriver) -> str:
        """Queue a job, and return its key; empty if the application accepts none."""
        keys = []

        def enqueue() -> None:
            keys.append(self._create_key())
            driver.enqueue(keys[-1])

        return "" if self._retry(enqueue, self._timeout_s) else keys[-1]

    def _wait_for_job(self, key: str, timeout_s: float) -> bool:
        def require_done() -> None:
            assert isinstance(self.driver, QueueDriver)
            if not self.driver.is_done(key):
                raise BadResponse(f"job {key} is not done")

        return self._retry(require_done, timeout_s) is None

    def run_job(self) -> bool:
        """Queue a job if the application has workers, and return whether they complete it."""
        if not isinstance(self.driver, QueueDriver) or self.outcome.error:
            return False
        key = self._enqueue(self.driver)
        is_done = bool(key) and self._wait_for_job(key, self._timeout_s)
        self.outcome.is_new_job_stuck |= not is_done
        return is_done

    # --- observations ---

    def begin_step(self, number: int) -> None:
        """Start a new outcome."""
        self._step_number, self._key_number, self._earlier_job = number, 0, ""
        self.outcome = Outcome(has_ever_lost=self.outcome.has_ever_lost)
        self._earlier_containers = self.list_containers()

    def use(self) -> None:
        """Queue a job, and write a record and a file in each container, for the step to keep."""
        self._marked = [c for c in self.list_containers() if self._run_on_marker(c, "echo $1 > $0")]
        if isinstance(self.driver, QueueDriver) and not self.outcome.error:
            self._earlier_job = self._enqueue(self.driver)
        self.write()

    def end_step(self) -> None:
        """Wait until the application works, and complete the outcome."""
        self._require([self.driver.check, self._write_once, self._read_back], self._timeout_s)
        if self.run_job() and self._earlier_job:
            # The workers have just completed a later job, so this one cannot take long.
            is_done = self._wait_for_job(self._earlier_job, self._timeout_s / 4)
            self.outcome.is_earlier_job_lost = not is_done
        containers = self.list_containers()
        self.outcome.restarted = {c.service for c in self._earlier_containers - containers}
        kept = Counter(c.service for c in containers if self._run_on_marker(c, "grep -qx $1 $0"))
        self.outcome.lost_markers = Counter(c.service for c in self._marked) - kept
        places = {(container.service, container.host) for container in containers}
        self.outcome.moved = {c.service for c in self._marked if (c.service, c.host) not in places}

    def _run_on_marker(self, container: Container, script: str) -> bool:
        """Run a script on the host, with the marker's path and content as arguments."""
        path = f"/proc/{container.pid}/root{MARKER_PATH}"
        command = ["sh", "-c", script, path, str(self._step_number)]
        return not container.host.exec(command, check=False).returncode

    def _read_back(self) -> None:
        """Find the lost writes. Each is reported in one step only."""
        self.outcome.kept = self.driver.read(list(self._acknowledged))
        for key in sorted(self._acknowledged.keys() - self.outcome.kept):
            self.outcome.lost[key] = self._acknowledged.pop(key)
            self.outcome.has_ever_lost = True

    def sample_status(self, released: set[Container] | None = None) -> StatusSample:
        """Record what the driver and `dray status` say, once they have had time to agree.

        Args:
            released: The containers that ran when a bad release had just been deployed.
        """
        samples = []

        def is_settled() -> bool:
            error = self._attempt(self.driver.check)
            diagnosis = (self._hosts.query("status") or {}).get("diagnosis")
            is_hidden = isinstance(error, BadResponse) and released == self.list_containers()
            samples.append(
                StatusSample(self.name, repr(error) if error else "", diagnosis, is_hidden)
            )
            return is_hidden or not samples[-1].describe_disagreement()

        self._hosts.poll(is_settled, self._timeout_s)
        self.outcome.samples.append(samples[-1])
        return samples[-1]

    def repair(self) -> bool:
        """Recreate the containers if the step has broken the application; return if it works."""
        if not self.outcome.error and not self.outcome.is_new_job_stuck:
            return True
        self.up("--force-recreate", may_fail=True)
        requests = (self.driver.set_up, self.driver.check)
        return all(self._retry(request, self._timeout_s) is None for request in requests)
