"""Runs the steps of a build: caches their results, reports progress, and stops on request."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import re
import shutil
import signal
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

from dray.clock import SystemClock
from dray.errors import FailedPrecondition
from dray.utils.programs import start_program, wait_for_exit

TOOL_TIMEOUT_S: Final = 3600.0
PROGRESS_INTERVAL_S: Final = 20.0
UNUSED_KEPT_S: Final = 30 * 86_400.0
_POLL_INTERVAL_S: Final = 0.2
_ENTRY_NAME: Final = re.compile(r".+-[0-9a-f]{16}")


class BuildError(FailedPrecondition):
    """A bundle cannot be made."""


class Workspace:
    """The cache of one user's builds.

    Attributes:
        directory: $DRAY_BUNDLE_CACHE, or root's or the user's cache.
        environment: The user's variables, which name proxies and mirrors.
        cancelled: Stops the build when another thread sets it.
    """

    def __init__(self, environment: Mapping[str, str], report: Callable[[str], None]) -> None:
        """Name the cache; `report` prints a line of progress."""
        home = Path(environment.get("HOME") or os.path.expanduser("~"))
        default = "/var/cache" if os.geteuid() == 0 else home / ".cache"
        parent = Path(environment.get("XDG_CACHE_HOME") or default)
        chosen = environment.get("DRAY_BUNDLE_CACHE") or parent / "dray-bundle"
        self.directory = Path(chosen).absolute()
        self.environment = environment
        self.cancelled = threading.Event()
        self._report = report
        self._clock = SystemClock()
        self._step = ""
        self._started_s = self._reported_s = self._clock.monotonic_s()

    def begin_step(self, text: str) -> None:
        """Report what happens next."""
        self._step = text
        self._started_s = self._reported_s = self._clock.monotonic_s()
        self.report_progress()
        self._report(text)

    def report_progress(self, detail: str = "") -> None:
        """Show now and then that the step continues; raise if the build was cancelled."""
        if self.cancelled.is_set():
            raise BuildError("the build was cancelled")
        if (now_s := self._clock.monotonic_s()) - self._reported_s >= PROGRESS_INTERVAL_S:
            self._reported_s = now_s
            self._report(f"{self._step} ({detail or f'{now_s - self._started_s:.0f} s'})")

    @contextlib.contextmanager
    def lock(self, name: str) -> Iterator[Path]:
        """Yield a path in the cache that no other process uses meanwhile."""
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            with (self.directory / f"{name}.lock").open("w") as file:
                while not _try_lock(file.fileno()):
                    if self._step != (waiting := f"waiting for another build of {name}"):
                        self.begin_step(waiting)
                    self.cancelled.wait(_POLL_INTERVAL_S)
                    self.report_progress()
                yield self.directory / name
        except OSError as error:
            raise BuildError(
                f"cannot use {error.filename or self.directory}: {error.strerror or error}",
                hint="a build needs 4 GB; DRAY_BUNDLE_CACHE names another directory",
            ) from error

    def locate(self, name: str, inputs: object) -> Path:
        """Return the directory in which `build_once` keeps a result."""
        return self.directory / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}"

    def build_once(self, name: str, inputs: object, build: Callable[[Path], None]) -> Path:
        """Return the cached directory for these inputs; `build` fills it the first time."""
        with self.lock(self.locate(name, inputs).name) as directory:
            if not any(directory.glob("*")):  # also if a user has moved a bundle away
                partial = Path(f"{directory}.partial")
                shutil.rmtree(partial, ignore_errors=True)
                partial.mkdir()
                build(partial)
                partial.rename(directory)
            os.utime(directory)
        return directory

    def prune(self) -> None:
        """Remove the results that no build has used for `UNUSED_KEPT_S`."""
        for lock in self.directory.glob("*.lock"):
            with contextlib.suppress(OSError), lock.open() as file:  # the next build prunes again
                path, trash = lock.with_suffix(""), lock.with_suffix(".partial")
                is_unused = self._clock.unix_s() - path.stat().st_mtime > UNUSED_KEPT_S
                if is_unused and _ENTRY_NAME.fullmatch(path.name) and _try_lock(file.fileno()):
                    shutil.rmtree(path.rename(trash))  # never half a result under its name

    def run(
        self, *command: str | Path, cwd: Path | None = None, env: Mapping[str, str] | None = None
    ) -> str:
        """Run a tool with additional environment variables, and return its output."""
        deadline_s = self._clock.monotonic_s() + TOOL_TIMEOUT_S
        with (
            tempfile.TemporaryFile() as output,
            tempfile.TemporaryFile() as errors,
            start_program(
                [*map(str, command)],
                stdout=output,
                stderr=errors,
                cwd=str(cwd or self.directory),
                env={**self.environment, **(env or {})},
                start_new_session=True,
            ) as process,
        ):
            try:
                while not wait_for_exit(process, _POLL_INTERVAL_S):
                    self.report_progress()
                    if self._clock.monotonic_s() > deadline_s:
                        raise BuildError(f"{self._step} timed out")
            finally:
                if process.returncode is None:
                    os.killpg(process.pid, signal.SIGKILL)  # with its compilers
            output.seek(0)
            errors.seek(0)
            if process.returncode:
                lines = (errors.read() or output.read()).decode(errors="replace").splitlines()
                raise BuildError(
                    "\n".join((f"{self._step} failed:", *(line[:400] for line in lines[-6:]))),
                    hint="if a download failed, check HTTPS_PROXY and your mirrors; the same "
                    "command resumes",
                )
            return output.read().decode(errors="replace")


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
