"""How are the machines wired? To one bridge in a network namespace, which leads nowhere else."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from typing import Final

from tests.lab.errors import LabError

__all__ = ["NAME", "OUTSIDE", "SUBNET_BITS", "Network", "address", "hardware_address"]

SUBNET: Final = "192.0.2"  # the addresses of the README, which are nobody's
SUBNET_BITS: Final = 24
OUTSIDE: Final = 254  # this side: who uses the cluster without being of it
BRIDGE: Final = "machines"
# Of the namespace, the directory and the cgroups. Sets with different names can run side by side.
NAME: Final = f"dray-machines-{os.environ.get('DRAY_MACHINES', '')}".removesuffix("-")


def address(number: int) -> str:
    """Return the address of a machine."""
    return f"{SUBNET}.{number}"


def hardware_address(number: int) -> str:
    """Return the hardware address of a machine's network card."""
    return f"52:54:00:00:02:{number:02x}"


def tap(number: int) -> str:
    """Return the interface that a machine's cable ends in."""
    return f"n{number}"


class Network:
    """A namespace with the bridge."""

    name = NAME

    def up(self) -> None:
        """Make it."""
        _ip("netns", "add", self.name)
        self._ip("link", "set", "lo", "up")
        self._ip("link", "add", BRIDGE, "type", "bridge")
        self._ip("address", "add", f"{address(OUTSIDE)}/{SUBNET_BITS}", "dev", BRIDGE)
        self._ip("link", "set", BRIDGE, "up")

    def add_taps(self, machines: int) -> None:
        """Add a cable for each emulated machine."""
        for number in range(1, machines + 1):
            self._ip("tuntap", "add", tap(number), "mode", "tap")
            self._ip("link", "set", tap(number), "master", BRIDGE, "up")

    def down(self) -> None:
        """Remove it, if it is there."""
        if self.is_up():
            _ip("netns", "delete", self.name)

    def is_up(self) -> bool:
        """Return whether it is there."""
        return self.name in _ip("netns", "list").split()

    def inside(self, command: Sequence[str]) -> list[str]:
        """Return the command that runs a command in the namespace."""
        return ["ip", "netns", "exec", self.name, *command]

    def _ip(self, *arguments: str) -> None:
        _ip("-n", self.name, *arguments)


def _ip(*arguments: str) -> str:
    done = subprocess.run(["ip", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        raise LabError(f"ip {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout
