"""Lists Docker network options that provide isolation or encryption, which dray never ignores.

Ignoring them would silently weaken security; other driver options are ignored. Their behaviour is
defined in Docker's `daemon/libnetwork/drivers/bridge` and `overlay`.
"""

from __future__ import annotations

from typing import Final

from dray.compose.treatment.kinds import KeySupport, SupportStatus, ValueSupport

__all__ = ["ENCRYPTED_OPTION", "UNSUPPORTED_SECURITY_OPTIONS"]

_DRIVER_OPTS_PATH: Final = "networks.*.driver_opts"
_FALSE_STRINGS: Final = ("0", "f", "F", "false", "False", "FALSE")  # as Go reads a boolean
_BRIDGE_OPTION_PREFIX: Final = "com.docker.network.bridge."


def _unsupported_option(
    key: str, values: tuple[str, ...], reason: str, instead: str, neutral: tuple[str, ...] = ()
) -> ValueSupport:
    row = KeySupport(_DRIVER_OPTS_PATH, SupportStatus.UNSUPPORTED, reason, instead, neutral)
    return ValueSupport(_DRIVER_OPTS_PATH, values, row, key)


ENCRYPTED_OPTION: Final = ValueSupport(
    _DRIVER_OPTS_PATH,
    ("*",),  # any value turns it on, "false" too
    KeySupport(_DRIVER_OPTS_PATH, reason="the cluster must encrypt: `dray network encrypt`"),
    "encrypted",
)
UNSUPPORTED_SECURITY_OPTIONS: Final[tuple[ValueSupport, ...]] = (
    _unsupported_option(
        _BRIDGE_OPTION_PREFIX + "enable_icc",
        _FALSE_STRINGS,
        "containers on the same network can reach each other",
        "give each service its own network",
    ),
    _unsupported_option(
        _BRIDGE_OPTION_PREFIX + "enable_ip_masquerade",
        _FALSE_STRINGS,
        "containers can reach whatever their node can reach",
        "write internal: true",
    ),
    _unsupported_option(
        _BRIDGE_OPTION_PREFIX + "gateway_mode_ipv4",
        ("isolated",),
        "the node is part of every network",
        "write internal: true",
    ),
    _unsupported_option(
        _BRIDGE_OPTION_PREFIX + "host_binding_ipv4",
        ("*",),
        "ports are published on the address given with each port",
        "write the address before each port: 127.0.0.1:8080:80",
        neutral=("0.0.0.0", ""),  # noqa: S104 - every address
    ),
)
"""By option and value."""
