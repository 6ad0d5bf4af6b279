"""Puts a process in its class: essential daemons above containers, their helpers below.

A child inherits its parent's nice value, OOM score, control group and session, so a helper has to
leave each of them. Where the kernel groups processes by session (autogroup), a nice value counts
only within the session.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from dray.utils.programs import run_program

DAEMON_NICENESS: Final = -5  # gossip and DNS stay ahead of it
DAEMON_SESSION_NICENESS: Final = -10  # about the units' CPUWeight=1000
DAEMON_OOM_SCORE: Final = -900  # as in the units
BULK_NICENESS: Final = 10
HELPER_OOM_SCORE: Final = 1000  # killed before a settled container: its work can be retried
SCOPE_PROBE_TIMEOUT_S: Final = 5.0
SETPRIV_PROBE_TIMEOUT_S: Final = 30.0
_PROC_SELF: Final = Path("/proc/self")
_SCOPE_OPTIONS: Final = (
    *("--scope", "--quiet", "--collect", "--slice=system.slice"),
    *("--description=dray: bulk work of the node daemon", "--property=CPUWeight=50"),
)


def raise_daemon_priority(proc: Path = _PROC_SELF) -> None:
    """Let this process run, and survive, when the host is short of CPU time or memory.

    Call it before any thread starts. It does nothing without the privilege, and keeps what an init
    system or an operator has chosen.
    """
    with contextlib.suppress(OSError):  # not permitted everywhere; it works without
        if int((proc / "oom_score_adj").read_text()) == 0:
            (proc / "oom_score_adj").write_text(str(DAEMON_OOM_SCORE))
    with contextlib.suppress(OSError):  # not permitted everywhere; it works without
        if os.getpriority(os.PRIO_PROCESS, 0) in (0, DAEMON_NICENESS):
            os.setpriority(os.PRIO_PROCESS, 0, DAEMON_NICENESS)
            if os.getsid(0) == os.getpid():  # otherwise it would promote a user's whole shell
                (proc / "autogroup").write_text(str(DAEMON_SESSION_NICENESS))


def wrap_as_helper(
    command: Sequence[str], *, is_bulk: bool = True, proc: Path = _PROC_SELF
) -> tuple[str, ...]:
    """Return a command that runs without the daemon's priority; start it in a new session. Blocks.

    Every wrapper replaces itself with the next, so the process id is the command's. A missing
    program is not wrapped, so that starting it fails as usual.

    Args:
        is_bulk: Yield to containers. Otherwise it is brief and should not lag: it gets the usual
            nice value, and stays in the daemon's control group.
        proc: This process's directory in /proc.
    """
    if shutil.which(command[0]) is None:
        return tuple(command)
    wrappers = list(_find_scope_wrapper(proc) if is_bulk else ())
    if choom := shutil.which("choom"):
        with contextlib.suppress(OSError):  # without /proc, it inherits the daemon's score
            if int((proc / "oom_score_adj").read_text()) < HELPER_OOM_SCORE:
                wrappers += (choom, "-n", str(HELPER_OOM_SCORE), "--")
    increment = (BULK_NICENESS if is_bulk else 0) - os.getpriority(os.PRIO_PROCESS, 0)
    if increment > 0 and (nice := shutil.which("nice")):
        wrappers += (nice, "-n", str(increment))
    return (*wrappers, *command)


def wrap_with_parent_death_signal(command: Sequence[str], signal_name: str) -> tuple[str, ...]:
    """Return a command that gets a signal when this process dies, if the host can do so. Blocks."""
    if setpriv := shutil.which("setpriv"):
        wrapper = (setpriv, "--pdeathsig", signal_name, "--")
        with contextlib.suppress(OSError):  # RHEL 8's lacks the option
            if (
                run_program(
                    (*wrapper, setpriv, "--version"), timeout_s=SETPRIV_PROBE_TIMEOUT_S
                ).status
                == 0
            ):
                return (*wrapper, *command)
    return tuple(command)


def _find_scope_wrapper(proc: Path) -> tuple[str, ...]:
    """Return the command that leaves the node's unit and its CPU weight; empty: there is none.

    It is tried first, because systemd may refuse. The scheduler's sandbox cannot reach systemd.
    """
    tool = shutil.which("systemd-run")
    with contextlib.suppress(OSError):  # the helper then runs in the daemon's unit
        if tool is None or "/dray-node.service" not in (proc / "cgroup").read_text():
            return ()
        for options in (("--expand-environment=no",), ()):  # unknown before systemd 254
            wrapper = (tool, *_SCOPE_OPTIONS, *options, "--")
            if run_program((*wrapper, "true"), timeout_s=SCOPE_PROBE_TIMEOUT_S).status == 0:
                return wrapper
    return ()
