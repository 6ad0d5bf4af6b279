"""Wraps commands in a systemd scope so that they outlive the node daemon's unit."""

from __future__ import annotations

import contextlib
import secrets
import shutil
from pathlib import Path
from typing import Final

from dray.utils.programs import run_program

OWN_CGROUP_FILE: Final = Path("/proc/self/cgroup")  # "0::/system.slice/dray-node.service"
START_TIMEOUT_S: Final = 10.0


def wrap_in_systemd_scope(
    command: tuple[str, ...], name: str, description: str, cgroups: Path = OWN_CGROUP_FILE
) -> tuple[str, ...]:
    """Return a command that runs `command` outside this process's systemd service.

    When systemd stops a unit, it kills everything in the unit's control group. If this process is
    not in a service, or systemd-run is missing, the command is returned unchanged.

    Args:
        name: The prefix of the scope's unit name.
        cgroups: The file that lists this process's control groups.
    """
    tool = shutil.which("systemd-run")
    if tool is None or ".service" not in cgroups.read_text():
        return command
    options = ("--scope", "--quiet", "--collect", "--slice=system.slice")
    # At host shutdown the scope is needed until the last container has exited.
    properties = ("--property=DefaultDependencies=no", "--property=CPUWeight=1000")
    unit = f"--unit={name}-{secrets.token_hex(4)}"
    return (tool, *options, *properties, unit, f"--description={description}", "--", *command)


def start_detached(command: tuple[str, ...], name: str, description: str) -> bool:
    """Run a command that daemonizes, in a scope if possible; return whether it succeeded. Blocks.

    Args:
        name: The prefix of the scope's unit name.
    """
    for candidate in dict.fromkeys((wrap_in_systemd_scope(command, name, description), command)):
        with contextlib.suppress(OSError):  # try the next command
            run_program(candidate, timeout_s=START_TIMEOUT_S, stdout=None, stderr=None, check=True)
            return True
    return False
