"""Lists Docker network options that provide isolation or encryption, which dray must reject.

Ignoring them would silently weaken security; other driver options are ignored. Their behaviour is
defined in Docker's `daemon/libnetwork/drivers/bridge` and `overlay`.
"""

from __future__ import annotations

from typing import Final

from dray.compose.treatment.kinds import KeySupport, Treatment, ValueSupport

__all__ = ["NETWORK_SECURITY_ROWS"]

_PATH: Final = "networks.*.driver_opts"
_OFF: Final = ("0", "f", "F", "false", "False", "FALSE")  # as Go reads a boolean
_BRIDGE: Final = "com.docker.network.bridge."


def _refused_option(
    key: str, values: tuple[str, ...], reason: str, instead: str, neutral: tuple[str, ...] = ()
) -> ValueSupport:
    row = KeySupport(_PATH, Treatment.REFUSED, reason, instead, neutral)
    return ValueSupport(_PATH, values, row, key)


NETWORK_SECURITY_ROWS: Final[tuple[ValueSupport, ...]] = (
    _refused_option(
        "encrypted",
        ("*",),  # any value turns it on, "false" too
        "traffic between nodes is not encrypted",
        "encrypt it in the application or connect the nodes by a VPN, and remove it",
    ),
    _refused_option(
        _BRIDGE + "enable_icc",
        _OFF,
        "containers on the same network can reach each other",
        "give each service its own network",
    ),
    _refused_option(
        _BRIDGE + "enable_ip_masquerade",
        _OFF,
        "containers can reach whatever their node can reach",
        "write internal: true",
    ),
    _refused_option(
        _BRIDGE + "gateway_mode_ipv4",
        ("isolated",),
        "the node is part of every network",
        "write internal: true",
    ),
    _refused_option(
        _BRIDGE + "host_binding_ipv4",
        ("*",),
        "ports are published on the address given with each port",
        "write the address before each port: 127.0.0.1:8080:80",
        neutral=("0.0.0.0", ""),  # noqa: S104 - every address
    ),
)
"""By option and value."""
