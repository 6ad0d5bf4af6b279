"""Queries ufw and firewalld: whether they are active, and which ports they allow."""

from __future__ import annotations

from typing import Final

from dray.errors import DrayError
from dray.machine.core.firewall_rules import FIREWALL_TOOLS
from dray.machine.tools import run_tool

_STATUS_COMMANDS: Final = {
    "ufw": (("ufw", "status"), "Status: active"),
    "firewalld": (("firewall-cmd", "--state"), "running"),
}


def list_active_firewalls() -> tuple[str, ...]:
    """Return those of `FIREWALL_TOOLS` that are active on this host; blocks."""
    return tuple(tool for tool in FIREWALL_TOOLS if _is_active(tool))


def _is_active(tool: str) -> bool:
    command, active_line = _STATUS_COMMANDS[tool]
    try:
        return active_line in run_tool(*command).splitlines()
    except DrayError:  # not installed, or not running
        return False


def read_open_ports(tool: str) -> str:
    """Return an active firewall's listing of open ports, for `closed_ports`; blocks.

    Raises:
        DrayError: It failed.
    """
    return run_tool(*(("ufw", "status") if tool == "ufw" else ("firewall-cmd", "--list-ports")))
