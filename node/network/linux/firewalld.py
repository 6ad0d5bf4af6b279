"""Adds the tunnel's interfaces to firewalld's `trusted` zone, if firewalld is running.

firewalld rejects forwarded packets from an interface without a zone. Docker assigns a zone to its
bridges, including dray's, and fails if they are in another, so only the tunnel is touched. Only the
runtime configuration is changed. firewalld loses it on reload or restart, but both change nftables,
which triggers a check that adds the tunnel again.
"""

from __future__ import annotations

import shutil

from dray.machine.tools import TOOL_SEARCH_PATH, CommandFailed, run_tool
from dray.node.network.core.table.ruleset import BRIDGE_NAME, TUNNEL_NAME

__all__ = [
    "add_tunnel_to_trusted_zone",
    "is_bridge_without_zone",
    "remove_tunnel_from_trusted_zone",
]


def add_tunnel_to_trusted_zone(name: str = TUNNEL_NAME) -> None:
    """Add the tunnel to the zone, unless it has a zone or firewalld is not running; blocks.

    Raises:
        DrayError: firewalld refuses, or does not answer.
    """
    if _is_in_zone(name) is False:
        run_tool("firewall-cmd", "--zone=trusted", f"--change-interface={name}")


def remove_tunnel_from_trusted_zone(name: str = TUNNEL_NAME) -> None:
    """Take the tunnel out of the zone, where firewalld runs; blocks.

    Raises:
        DrayError: firewalld refuses, or does not answer.
    """
    if _is_in_zone(name):
        run_tool("firewall-cmd", "--zone=trusted", f"--remove-interface={name}")


def is_bridge_without_zone() -> bool:
    """Return whether firewalld runs and Docker has not assigned a zone to dray's bridge; blocks."""
    return _is_in_zone(BRIDGE_NAME) is False


def _is_in_zone(name: str) -> bool | None:
    """Return whether an interface is in a zone; None: firewalld does not run."""
    if shutil.which("firewall-cmd", path=TOOL_SEARCH_PATH) is None:
        return None
    try:  # this takes a tenth of the time of a question to firewalld
        rules = run_tool("nft", "-s", "-t", "list", "table", "inet", "firewalld")
    except CommandFailed:  # it does not run
        return None
    return f'"{name}"' in rules
