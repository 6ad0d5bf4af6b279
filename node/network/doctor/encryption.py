"""Checks the host's WireGuard set-up, for `dray node doctor`."""

from __future__ import annotations

from typing import Final

from dray.errors import DrayError
from dray.machine.tools import run_tool
from dray.node.interfaces import NetworkConfig
from dray.node.network.core.observed import read_underlay_mtu
from dray.node.network.core.wireguard import GUARD_TABLE_NAME, list_key_numbers, plan_wireguard
from dray.node.network.linux import wireguard

__all__ = ["find_encryption_problems"]

_REPAIR: Final = "a running daemon repairs this; if it cannot, `dray node ls` shows why"


def find_encryption_problems(config: NetworkConfig) -> tuple[tuple[str, str], ...]:
    """Return the first problem with its fix, since the later ones follow from it; blocks."""
    if not list_key_numbers(config.encryption):
        return ()
    try:
        run_tool("wg", "--version")
        observed = wireguard.read_state()
    except DrayError as error:
        return ((error.message, error.hint),)
    if not wireguard.list_guard_table():
        return ((f"the nftables table {GUARD_TABLE_NAME} is missing", _REPAIR),)
    steps = plan_wireguard(config, observed, read_underlay_mtu(config.address, observed.links))
    return tuple((step.problem, _REPAIR) for step in steps[:1])
