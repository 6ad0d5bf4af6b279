"""Stores the former addresses of members, and attracts the packets to those of this node's subnet.

Neighbours on the bridge send to such an address only if the node responds to ARP requests for it,
which a local route achieves. The methods block.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from dray.errors import DrayError
from dray.machine.tools import run_tool
from dray.node.network.core.table.moved_members import MovedMembers
from dray.node.network.core.table.ruleset import BRIDGE_NAME, AddressLayout
from dray.node.system.files import make_directory, read_file
from dray.utils.atomic_files import write_file


class MovedMemberRoutes:
    """Keeps a file and the kernel's routes in step with `MovedMembers`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._routed: set[str] = set()
        self._applied: object = ({}, {})

    def load(self, layout: AddressLayout) -> MovedMembers:
        """Return the state that an earlier daemon left."""
        moved = MovedMembers()
        with contextlib.suppress(DrayError):  # only a cache of what gossip brings
            moved.load(read_file(self._path) or b"")
        self._routed = set(filter(layout.is_local_address, moved.targets))
        self._applied = None if moved.services else ({}, {})
        return moved

    def sync(self, moved: MovedMembers, layout: AddressLayout) -> tuple[str, ...]:
        """Follow a write of the table; return a message for each problem."""
        if (moved.services, moved.targets) == self._applied:
            return ()
        self._applied = None
        wanted = set(filter(layout.is_local_address, moved.targets))
        try:
            # In this order, the file lists every route that a crash leaves behind.
            for address in self._routed - wanted:
                run_tool("ip", "route", "flush", "table", "local", "exact", f"{address}/32")
            self._routed = wanted
            make_directory(self._path.parent)
            write_file(self._path, moved.serialize(), is_lasting=False)
            if lines := [
                f"route replace local {address} dev {BRIDGE_NAME} src {layout.gateway}\n"
                for address in wanted
            ]:
                run_tool("ip", "-force", "-batch", "-", text="".join(lines))
        except DrayError as error:
            return (f"the former addresses of moved members may not work: {error}",)
        self._applied = (dict(moved.services), dict(moved.targets))
        return ()
