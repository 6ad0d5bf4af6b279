"""Defines the flags of the commands that set up a host, locally or over ssh."""

from __future__ import annotations

import argparse
from typing import Final

DEFAULT_DOCKER_HOST: Final = "unix:///var/run/docker.sock"


def add_nat_flag(parser: argparse.ArgumentParser) -> None:
    """Add the flag that `dray join` and `dray readdress` share."""
    parser.add_argument(
        "--behind-nat",
        action="store_true",
        help="the other nodes cannot call this worker, or its address changes: reach it through "
        "WireGuard and the managers (default: if NAT is detected)",
    )


def add_host_flags(parser: argparse.ArgumentParser) -> None:
    """Add the host options that `dray init` and `dray join` share."""
    parser.add_argument(
        "--advertise",
        metavar="ADDRESS",
        default="",
        help="IP address at which the other nodes reach this one (default: as before; else its "
        "address towards the manager, or for `init` that of the default route)",
    )
    parser.add_argument(
        "--name",
        default="",
        help="name of this node (default: as before, or its host name)",
    )
    parser.add_argument(
        "--docker-host",
        metavar="SOCKET",
        default="",
        help=f"socket of the Docker Engine (default: as before, or {DEFAULT_DOCKER_HOST})",
    )
