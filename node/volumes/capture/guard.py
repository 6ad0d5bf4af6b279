"""The process that freezes containers and always thaws them: `guard RECORD TIMEOUT_S`.

It both freezes and thaws, so a daemon that is stopped at any point cannot freeze a container after
the timeout. It imports only the standard library, and runs outside the daemon's systemd unit.

    guard: "ready"   daemon: the pause, as JSON   guard: "frozen"   daemon: closes the pipe
    guard: {"outcome": …, "container": …, "paused_s": …}

While containers are frozen, RECORD.frozen lists them for the next daemon, in case this process is
killed too. It then becomes RECORD.thawed, whose modification time is the time of the thaw.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import sys
import time
from typing import Final

FROZEN_SUFFIX: Final = ".frozen"
THAWED_SUFFIX: Final = ".thawed"
_FREEZE_POLL_INTERVAL_S: Final = 0.001
_WATCH_INTERVAL_S: Final = 0.005  # shorter than any thaw and freeze through Docker


class _Freezer:
    """The freezer of one cgroup, v1 or v2."""

    def __init__(self, cgroup: str) -> None:
        self._cgroup = cgroup
        self._is_v1 = os.path.exists(f"{cgroup}/freezer.state")

    def request(self, *, is_frozen: bool) -> None:
        """Start to freeze, or thaw; nothing happens if the container has exited."""
        name, values = (
            ("freezer.state", (b"THAWED", b"FROZEN"))
            if self._is_v1
            else ("cgroup.freeze", (b"0", b"1"))
        )
        with contextlib.suppress(OSError):  # a freeze that failed shows in `is_requested`
            descriptor = os.open(f"{self._cgroup}/{name}", os.O_WRONLY)
            try:
                os.write(descriptor, values[is_frozen])
            finally:
                os.close(descriptor)

    def is_requested(self) -> bool:
        """Return whether the cgroup is frozen or freezing."""
        return "1" in self._read("freezer.self_freezing" if self._is_v1 else "cgroup.freeze")

    def is_complete(self) -> bool:
        """Return whether all processes have stopped."""
        if self._is_v1:
            return "FROZEN" in self._read("freezer.state")
        return "frozen 1" in self._read("cgroup.events")

    def _read(self, name: str) -> str:
        try:
            with open(f"{self._cgroup}/{name}", encoding="ascii") as file:
                return file.read()
        except OSError:  # the container has exited
            return ""


def thaw_recorded(record: str) -> None:
    """Thaw the cgroups that a record lists as frozen, if there is one."""
    try:
        with open(record + FROZEN_SUFFIX, encoding="ascii") as file:
            cgroups = json.load(file)["frozen_cgroups"]
    except FileNotFoundError:
        return
    except ValueError:  # nothing is frozen before the record is complete
        cgroups = []
    for cgroup in cgroups:
        _Freezer(cgroup).request(is_frozen=False)
    _mark_thawed(record)


def _mark_thawed(record: str) -> None:
    with contextlib.suppress(FileNotFoundError):  # a new daemon was faster
        os.utime(record + FROZEN_SUFFIX)
        os.rename(record + FROZEN_SUFFIX, record + THAWED_SUFFIX)


def _send(message: object) -> None:
    with contextlib.suppress(OSError):  # the daemon has died
        os.write(sys.stdout.fileno(), f"{json.dumps(message)}\n".encode())


def _hold(freezers: dict[str, _Freezer], deadline_at_s: float) -> tuple[str, str]:
    """Watch the freezers until the pause must end; return why, and the container concerned."""
    is_announced = False
    while True:
        interval_s = _WATCH_INTERVAL_S if is_announced else _FREEZE_POLL_INTERVAL_S
        if not is_announced and all(freezer.is_complete() for freezer in freezers.values()):
            _send("frozen")
            is_announced = True
        is_released = bool(select.select([sys.stdin], [], [], interval_s)[0])
        for name, freezer in freezers.items():
            if not freezer.is_requested():
                return "thawed", name
        if time.monotonic() >= deadline_at_s:
            return "timeout", ""
        if is_released:
            return "released", ""


def main(record: str, timeout_s: str) -> int:
    """Perform one pause, and return the exit status."""
    _send("ready")
    line = sys.stdin.readline()
    if not line.endswith("\n"):
        return 0
    pause = json.loads(line)
    cgroups: dict[str, str] = pause["cgroups"]
    freezers = {name: _Freezer(cgroup) for name, cgroup in cgroups.items()}
    # The others were paused by a user. They are watched, but stay paused.
    running = [name for name, freezer in freezers.items() if not freezer.is_requested()]
    with open(record + FROZEN_SUFFIX, "w", encoding="ascii") as file:
        json.dump({**pause, "frozen_cgroups": [cgroups[name] for name in running]}, file)
    started_at_s = time.monotonic()
    try:
        for name in running:
            freezers[name].request(is_frozen=True)
        outcome, container = _hold(freezers, started_at_s + float(timeout_s))
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        for name in running:
            freezers[name].request(is_frozen=False)
        paused_s = time.monotonic() - started_at_s if running else 0.0
        _mark_thawed(record)
    _send({"outcome": outcome, "container": container, "paused_s": paused_s})
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    sys.exit(main(*sys.argv[1:]))
