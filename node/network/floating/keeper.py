"""Keeps this node in the election for one floating address; everything here blocks.

keepalived's configuration is written once the address is known to be free. So a new daemon
continues with the running keepalived, and never removes one of the host's own addresses.
"""

from __future__ import annotations

import math
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.errors import AlreadyExists, DrayError, NotFound
from dray.machine.local_addresses import is_local_address
from dray.machine.tools import run_tool
from dray.node.network.floating import core, host
from dray.node.network.floating.core import Candidacy, VirtualRouter
from dray.node.network.floating.keepalived import Keepalived, find_program
from dray.node.system.files import make_directory, read_file
from dray.utils.atomic_files import write_file

CHECK_INTERVAL_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class AddressState:
    """A floating address on this node. All fields are empty on a node of another network."""

    is_held: bool = False
    is_standby: bool = False
    problem: str = ""


def check_address(router: VirtualRouter) -> None:
    """Check that this node could take an address.

    Raises:
        NotFound: The node is not on the address's network.
        AlreadyExists: A machine has the address, and not as its holder.
        DrayError: keepalived is not installed, or a tool has failed.
    """
    if is_local_address(router.address):
        raise AlreadyExists(f"the host has {router.address} as an address of its own")
    if (interface := host.find_interface(router)) is None:
        raise NotFound(f"the host is not on the network of {router.address}")
    if owner := host.find_foreign_owner(router, interface):
        raise AlreadyExists(f"{router.address} is in use by the machine {owner}")
    find_program("keepalived")


class AddressKeeper:
    """Runs keepalived for one address, and passes the node's priority to it."""

    def __init__(self, parent: Path, cluster_id: str, address: str) -> None:
        """Start nothing yet; `parent` has the directories of all addresses, on a tmpfs."""
        self._router = core.derive_router(cluster_id, address)
        self._directory = parent / self._router.address
        self.keepalived = Keepalived(self._directory)
        self._next_check_s = -math.inf
        self._handover_end_s = -math.inf  # a new daemon ends what the previous one has left
        self._state = AddressState()

    def update(self, candidacy: Candidacy | None, now_s: float) -> AddressState:
        """Bring the host up to date, about twice a second; without a candidacy, start nothing."""
        before = self._state
        problem = before.problem
        try:
            has_crashed = (before.is_held or before.is_standby) and not self.keepalived.is_running()
            if candidacy is None:
                if not self.keepalived.is_running():
                    self._give_up_address()
            elif candidacy.is_cut_off:
                self._give_up_address()
                self._next_check_s = -math.inf
            elif has_crashed or now_s >= self._next_check_s:
                self._next_check_s, problem = now_s + CHECK_INTERVAL_S, ""
                self._repair(candidacy)
        except (DrayError, OSError) as error:
            problem = str(error)
        is_running = self.keepalived.is_running()
        is_held = is_running and is_local_address(self._router.address)
        try:
            if is_running and candidacy:
                self._write_priority(candidacy, is_holder=is_held)
            if is_running:
                self._follow_handover(now_s, is_held=is_held)
        except (DrayError, OSError) as error:
            problem = str(error)
        self._state = AddressState(is_held, is_running and not is_held, problem)
        return self._state

    def _repair(self, candidacy: Candidacy) -> None:
        router, keepalived = self._router, self.keepalived
        if (interface := host.find_interface(router)) is None:
            self.remove()
            return
        is_running, old_config = keepalived.is_running(), read_file(keepalived.config_path)
        if not is_running:
            self._give_up_address()
        make_directory(self._directory)
        host.set_adverts_allowed(router, is_allowed=True)
        if old_config is None:
            check_address(router)
        config = core.render_config(router, interface, str(self._directory), find_program("rm"))
        is_changed = config.encode() != old_config
        if is_changed:
            write_file(keepalived.config_path, config.encode(), is_lasting=False)
        if not is_running:
            self._write_priority(candidacy, is_holder=False)
            keepalived.start()
        elif is_changed:
            keepalived.reload()
        # This comes last, so that the address also works on a kernel that rejects the table.
        if is_changed or not host.has_handover_table(router):
            run_tool("nft", "-f", "-", text=core.render_handover_table(router, interface))

    def _write_priority(self, candidacy: Candidacy, *, is_holder: bool) -> None:
        (self._directory / core.HEARTBEAT_FILE).touch()
        path = self._directory / core.PRIORITY_FILE
        content = core.render_priority(core.compute_priority(candidacy, is_holder=is_holder))
        if read_file(path) != content:
            write_file(path, content, is_lasting=False)

    def _follow_handover(self, now_s: float, *, is_held: bool) -> None:
        """Accept the address's packets from taking it until a while after it has left."""
        if is_held:
            if not self._state.is_held:
                host.set_local_delivery(self._router, is_enabled=True)
            self._handover_end_s = now_s + core.HANDOVER_S
        elif now_s >= self._handover_end_s:
            host.set_local_delivery(self._router, is_enabled=False)
            self._handover_end_s = math.inf

    def _give_up_address(self) -> None:
        """Stop keepalived, and remove the address that a killed one has left."""
        if self.keepalived.config_path.exists():  # otherwise the address is not dray's
            self.keepalived.stop()
            host.remove_address(self._router)
            host.set_local_delivery(self._router, is_enabled=False)

    def remove(self) -> None:
        """Remove all that was set up; it may be repeated.

        Raises:
            DrayError: A tool has failed.
        """
        if self._directory.exists():
            self._give_up_address()
            run_tool("nft", "-f", "-", text=core.render_table_removal(self._router))
            host.set_adverts_allowed(self._router, is_allowed=False)
            shutil.rmtree(self._directory)
