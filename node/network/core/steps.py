"""Defines the steps of a network repair plan; each is one change to the host's network."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

ENCAPSULATION_BYTES: Final = 50  # of the tunnel: IPv4 20, UDP 8, VXLAN 8, Ethernet 14


class RepairStepKind(enum.Enum):
    """The tool or API that applies a step."""

    LOAD_KERNEL_MODULE = 1
    """`command` is a kernel module to load."""
    REMOVE_DOCKER_NETWORK = 2
    CREATE_DOCKER_NETWORK = 3
    IP_COMMAND = 4
    """`command` is a line for `ip -batch`."""
    BRIDGE_COMMAND = 5
    """`command` is a line for `bridge -batch`."""
    SYSCTL = 6
    """`command` is "name=value"."""
    FORWARD_RULE = 7
    """`command` has the arguments of `iptables`; all such steps of a plan are one transaction."""
    REBUILD_NFT_TABLE = 8
    """Rewrite dray's nftables table."""
    ACCEPT_RULE = 9
    """`command` has the arguments of `iptables`: a rule for the top of another chain."""
    DOCKER_NFT_RULE = 10
    """`command` is one of `nft`: a rule for the top of a chain of Docker's nftables backend."""


@dataclass(frozen=True, slots=True)
class RepairStep:
    """One change to the host's network.

    Attributes:
        kind: How it is applied.
        command: Its argument; see `RepairStepKind`.
        problem: The problem that it fixes, as a message for users.
    """

    kind: RepairStepKind
    command: str
    problem: str
