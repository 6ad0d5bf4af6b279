"""Starts a host's upgrade job, and defines the files through which it and the node daemon talk.

The job is a process of its own, since it restarts the daemon. It runs from the release that starts
it, so two releases share these files: their formats may only grow. All methods block.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from dray.addresses import HostPort
from dray.cluster.upgrade_rules import LOG_TAIL_CHARS_MAX, PROBLEM_CHARS_MAX
from dray.cluster.upgrades import UpgradeOrder, UpgradeReport, UpgradeStep
from dray.convert.codec import from_bytes, to_bytes
from dray.errors import FailedPrecondition, InvalidRequest
from dray.utils.atomic_files import write_file
from dray.utils.programs import run_program

JOB_MODULE: Final = "dray.cli.machine.upgrade"
INTERRUPTED_PROBLEM: Final = "the step was interrupted, for example by a reboot"
START_TIMEOUT_S: Final = 60.0  # until the job's process holds its lock
HEARTBEAT_TTL_S: Final = 1.5
# In /opt/dray: the lock of its writers, and the directory that a bundle is unpacked into.
RELEASES_LOCK_NAME: Final = ".lock"
STAGING_NAME: Final = ".staging"


@dataclass(frozen=True, slots=True)
class UpgradeJob:
    """The one upgrade job of a host.

    Attributes:
        root: The root directory; tests use another one.
    """

    root: Path = Path("/")

    @property
    def directory(self) -> Path:
        """The directory of its report, its log and its download."""
        return self.root / "var/lib/dray/upgrade"

    @property
    def archive(self) -> Path:
        """Its download."""
        return self.directory / "bundle.tar.zst"

    @property
    def bundles_directory(self) -> Path:
        """The bundles that the node daemon has received from other nodes, by SHA-256."""
        return self.directory / "bundles"

    @property
    def run_directory(self) -> Path:
        """The directory of its lock and of the daemon's heartbeat."""
        return self.root / "run/dray/upgrade"

    def read_report(self) -> UpgradeReport:
        """Return the stored state of the last order, with the host's current release."""
        link = self.root / "opt/dray/current"
        release = link.readlink().name if link.is_symlink() else ""
        try:
            report = from_bytes((self.directory / "report").read_bytes(), UpgradeReport)
        except OSError, InvalidRequest:  # a missing or damaged file counts as none
            report = UpgradeReport()
        return replace(report, release=release)

    def poll(self) -> UpgradeReport:
        """Like `read_report`, but a job whose process is gone has failed."""
        report = self.read_report()
        if not report.is_running or self._is_alive():
            return report
        report = self.read_report()  # it may have ended just now
        if report.is_running:
            return replace(report, is_running=False, problem=INTERRUPTED_PROBLEM)
        return report

    def discard_interrupted_staging(self) -> None:
        """Remove the files and the report of a staging that a reboot ended, so that it repeats."""
        report = self.read_report()
        is_staging = report.is_running and report.order and report.order.step is UpgradeStep.STAGE
        if not is_staging or (self.run_directory / "started").exists():
            return
        releases = self.root / "opt/dray"
        with contextlib.suppress(OSError), (releases / RELEASES_LOCK_NAME).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # or its holder removes it
            shutil.rmtree(releases / STAGING_NAME)
        with contextlib.suppress(OSError):  # the step then counts as failed
            self.archive.unlink(missing_ok=True)
            (self.directory / "report").unlink()

    def find_ended_order(self) -> UpgradeOrder | None:
        """Return the last order, if it began since the host booted and has ended."""
        report = self.poll()
        has_ended = not report.is_running and (self.run_directory / "started").exists()
        return report.order if has_ended else None

    def start(self, order: UpgradeOrder, schedulers: Sequence[HostPort] = ()) -> None:
        """Store an order, and start the process that carries it out, outside the caller's unit.

        Args:
            schedulers: Where to ask for its bundle.

        Raises:
            DrayError: Another job is running, or this one cannot start.
        """
        if self.poll().is_running:
            raise FailedPrecondition("another upgrade step is running on this host")
        command = (sys.executable, "-P", "-m", JOB_MODULE, "run", *map(str, schedulers))
        try:
            for directory in (self.directory, self.run_directory):
                directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self.run_directory / "begun").unlink(missing_ok=True)
            write_file(self.run_directory / "started", b"%f" % time.monotonic(), is_lasting=False)
            write_file(self.directory / "report", to_bytes(UpgradeReport("", order, True)))
            self._launch(command)
        except OSError as error:
            self.finish(order, f"cannot start the upgrade job: {error}")
            raise FailedPrecondition(f"cannot start the upgrade job: {error}") from error

    def lock(self) -> int:
        """Wait until no other job runs; return the descriptor that holds the lock."""
        descriptor = os.open(self.run_directory / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        return descriptor

    def mark_begun(self) -> bool:
        """Record that a process works on the order; return False if an earlier one was killed."""
        marker = self.run_directory / "begun"
        is_first = not marker.exists()
        marker.touch()
        return is_first

    def finish(self, order: UpgradeOrder, problem: str = "", log_tail: str = "") -> None:
        """Store the outcome of an order.

        Raises:
            DrayError: The disk is full or broken.
        """
        problem, log_tail = problem[:PROBLEM_CHARS_MAX], log_tail[-LOG_TAIL_CHARS_MAX:]
        report = UpgradeReport("", order, False, problem, log_tail)
        write_file(self.directory / "report", to_bytes(report))

    def write_heartbeat(self, *, is_ready: bool) -> None:
        """Record that this daemon's event loop runs, and whether the daemon is ready.

        Raises:
            DrayError: It cannot be written.
        """
        content = {"pid": os.getpid(), "at_s": time.monotonic(), "is_ready": is_ready}
        write_file(self.run_directory / "heartbeat", json.dumps(content).encode(), is_lasting=False)

    def is_daemon_ready(self, pid: int) -> bool:
        """Return whether that process has just reported that it is ready."""
        try:
            content = json.loads((self.run_directory / "heartbeat").read_bytes())
            is_fresh = 0 <= time.monotonic() - content["at_s"] < HEARTBEAT_TTL_S
            return bool(is_fresh and content["pid"] == pid and content["is_ready"])
        except OSError, ValueError, LookupError, TypeError:  # no valid heartbeat yet
            return False

    def _is_alive(self) -> bool:
        try:
            started_s = float((self.run_directory / "started").read_bytes())
            if 0 <= time.monotonic() - started_s < START_TIMEOUT_S:
                return True
            with (self.run_directory / "lock").open("rb") as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except OSError, ValueError:  # the host has rebooted
            pass
        return False

    def _launch(self, command: Sequence[str]) -> None:
        if (self.root / "run/systemd/system").is_dir():
            properties = ("Restart=on-abnormal", "OOMScoreAdjust=-900", "CPUWeight=1000")
            wrapper: tuple[str, ...] = (
                *("systemd-run", "--quiet", "--collect", "--description=dray upgrade"),
                *(f"--property={text}" for text in (*properties, "SyslogIdentifier=dray-upgrade")),
            )
        else:
            wrapper = ("sh", "-c", '"$@" &', "sh")
        with (self.directory / "log").open("wb") as log:
            run_program(
                (*wrapper, *command),
                stdout=log,
                stderr=log,
                cwd="/",
                start_new_session=True,
                timeout_s=START_TIMEOUT_S,
                check=True,
            )
