"""Wraps commands in a systemd scope so that they outlive the node daemon's unit."""

from __future__ import annotations

import secrets
import shutil
from pathlib import Path
from typing import Final

__all__ = ["wrap_in_systemd_scope"]

OWN_CGROUP_FILE: Final = Path("/proc/self/cgroup")  # "0::/system.slice/dray-node.service"


def wrap_in_systemd_scope(
    command: tuple[str, ...], name: str, description: str, cgroups: Path = OWN_CGROUP_FILE
) -> tuple[str, ...]:
    """Return a command that runs `command` outside this process's systemd service.

    When systemd stops a unit, it kills everything in the unit's control group. If this process is
    not in a service, or systemd-run is missing, the command is returned unchanged.

    Args:
        command: The command.
        name: The prefix of the scope's unit name.
        description: The scope's description.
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
