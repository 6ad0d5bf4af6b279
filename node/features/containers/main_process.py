"""Signals, pauses and lists a container's processes, for `kill`, `pause` and `compose top`.

The task sees an exit that a signal causes like any other, so its restart policy applies. Only
SIGKILL goes through the engine, so that it holds as `docker kill` does.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.errors import InvalidRequest, NotFound
from dray.node.runtime.processes import open_pidfd
from dray.utils.pidfd import signal_process
from dray.views import ExecOutput

if TYPE_CHECKING:
    from dray.node.daemon.node import Node
    from dray.node.session.relays import Relay
    from dray.views import ExecStart

OUTPUT_BYTES_MAX: Final = 65_536  # of one `ExecOutput`
COMMAND_LENGTH_MAX: Final = 4_096
_TITLES: Final = ("UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD")  # those of `ps -ef`
_DAY_S: Final = 86_400


async def serve_main_process(node: Node, relay: Relay, container_id: str, start: ExecStart) -> None:
    """Answer an `ExecStart` that runs no command."""
    if start.pauses or start.unpauses:
        await node.runtime.set_paused(container_id, is_paused=start.pauses)
    elif start.signal and parse_signal(start.signal) == signal.SIGKILL:
        await node.runtime.stop(container_id, signal="SIGKILL", grace_s=0.0)
    elif start.signal:
        number, container = parse_signal(start.signal), await node.runtime.inspect(container_id)
        pid = container.pid if container else 0
        if not (pid and await asyncio.to_thread(_send_signal, pid, container_id, number)):
            raise NotFound("the container has exited", hint="see `dray ps`")
    await relay.send(ExecOutput(started=True))
    if start.lists_processes:
        processes = await asyncio.to_thread(_list_processes, container_id, node.clock.unix_s())
        listing = json.dumps({"Titles": _TITLES, "Processes": processes}).encode()
        for first in range(0, len(listing), OUTPUT_BYTES_MAX):
            await relay.send(ExecOutput(stdout=listing[first : first + OUTPUT_BYTES_MAX]))
    await relay.send(ExecOutput(exit_code=0))


def parse_signal(text: str) -> int:
    """Return the number of a signal that is written as Docker takes it: HUP, SIGHUP or 1.

    Raises:
        InvalidRequest: There is no such signal.
    """
    numbers = {name.removeprefix("SIG"): int(n) for name, n in signal.Signals.__members__.items()}
    numbers |= {f"RTMIN+{n - signal.SIGRTMIN}": n for n in range(signal.SIGRTMIN, signal.SIGRTMAX)}
    numbers |= {str(number): number for number in range(1, signal.SIGRTMAX + 1)}
    if (name := text.upper().removeprefix("SIG")) not in numbers:
        raise InvalidRequest(f"{text[:40]!r} is not a signal", hint="write HUP, SIGUSR1 or 10")
    return numbers[name]


def _send_signal(pid: int, container_id: str, number: int) -> bool:
    if (descriptor := open_pidfd(pid, container_id)) is None:
        return False
    try:
        signal_process(descriptor, number)
    except ProcessLookupError:
        return False
    finally:
        os.close(descriptor)
    return True


def _list_processes(container_id: str, now_unix_s: float) -> list[tuple[str, ...]]:
    """Return a row for each process in the container's cgroup, also those of `exec`."""
    import psutil

    rows: list[tuple[str, ...]] = []
    for pid in psutil.pids():
        with contextlib.suppress(OSError, psutil.Error):  # the process has exited
            if container_id.encode() not in Path(f"/proc/{pid}/cgroup").read_bytes():
                continue
            process = psutil.Process(pid)
            cpu_s, started_unix_s = int(sum(process.cpu_times()[:2])), process.create_time()
            age_s = max(1.0, now_unix_s - started_unix_s)
            command = " ".join(process.cmdline()) or f"[{process.name()}]"
            row = (
                *(process.username(), str(pid), str(process.ppid()), f"{100 * cpu_s // age_s:.0f}"),
                time.strftime(
                    "%H:%M" if age_s < _DAY_S else "%b%d", time.localtime(started_unix_s)
                ),
                (process.terminal() or "?").removeprefix("/dev/"),
                f"{cpu_s // 3_600:02}:{cpu_s // 60 % 60:02}:{cpu_s % 60:02}",
                " ".join(command.encode(errors="replace").decode().split())[:COMMAND_LENGTH_MAX],
            )
            rows.append(row)
    return rows
