"""Attaches and detaches this node's guests, and tells the filter, DNS and gossip about them."""

from __future__ import annotations

import asyncio
import secrets
import threading
from collections.abc import Mapping, Set
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition, NotFound
from dray.model import ServiceFacts, ServiceKey
from dray.node.dns.service import NodeDns
from dray.node.features.guests import core, plumbing
from dray.node.features.guests.core import Guest
from dray.node.interfaces import Discovery
from dray.node.network.core.table.ruleset import AddressLayout
from dray.node.network.network import OverlayNetwork
from dray.node.system.files import read_file
from dray.utils.atomic_files import write_file

_STAND_IN_BYTES: Final = 16


class Guests:
    """The guests of this node. No method calls the engine, which may be waiting for it."""

    def __init__(
        self, path: Path, network: OverlayNetwork, dns: NodeDns, discovery: Discovery, log: Logger
    ) -> None:
        """Start without guests.

        Args:
            path: The file that keeps them until the host reboots.
        """
        self._path = path
        self._network = network
        self._dns = dns
        self._discovery = discovery
        self._log = log
        self._guests: dict[str, Guest] = {}
        self._offered: Set[str] = frozenset()
        self._published: Mapping[ServiceKey, ServiceFacts] = {}
        self._left_events: dict[str, threading.Event] = {}  # by namespace
        self._lock = asyncio.Lock()

    def load(self) -> None:
        """Read the guests of the previous daemon; blocks."""
        with log_failure(self._log, "guests not loaded", DrayError):
            guests = core.parse_guests(read_file(self._path))
            self._guests = {guest.endpoint_id: guest for guest in guests if guest.netns}

    def close(self) -> None:
        """End the waits for namespaces."""
        for event in self._left_events.values():
            event.set()

    def list_joined(self) -> list[Guest]:
        """Return the guests that have a container."""
        return [guest for guest in self._guests.values() if guest.netns]

    def publish(self) -> None:
        """Tell DNS and gossip about the guests as they are now."""
        self._dns.set_guests(core.build_dns_clients(self._guests.values()))
        facts = core.build_facts(self._guests.values())
        for service in facts.keys() | self._published.keys():
            if facts.get(service) != self._published.get(service):
                self._discovery.publish_service(service, facts.get(service))
        self._published = facts

    async def create(self, endpoint_id: str, network: str, mac_address: str) -> Guest:
        """Give a new guest an address and a veth pair.

        Raises:
            DrayError: There is no address, or the host's network is broken.
        """
        mtu = await self._network.ensure_bridge()
        async with self._lock:
            if not core.has_room(self._guests.values()):
                raise FailedPrecondition(
                    f"this node has no room for more than its {len(self._guests)} plain "
                    "containers on networks of projects"
                )
            stand_in = self._choose_stand_in(network)
            guest = Guest(endpoint_id, network, mac_address=mac_address, stand_in=stand_in)
            try:
                guest = await self._attach(guest)
                await asyncio.to_thread(plumbing.create_veth, guest, mtu)
                await self._store()
            except DrayError:
                await self._remove(guest)
                raise
            return guest

    async def join(self, endpoint_id: str, netns: str) -> Guest:
        """Put a guest into its container, which may not have started yet.

        Raises:
            DrayError: The filter or DNS could not be set up.
        """
        async with self._lock:
            if endpoint_id not in self._guests:
                raise NotFound(f"there is no endpoint {endpoint_id}")
            guest = replace(self._guests[endpoint_id], netns=netns)
            siblings = core.list_siblings(guest, self._guests.values())
            guest = self._guests[endpoint_id] = replace(guest, needs_interface=bool(siblings))
            for member in (guest, *siblings) if siblings else ():
                await self._attach(member)
            await self._store()
        if not siblings:
            await self._redirect_dns(netns)
        return guest

    async def remove(self, endpoint_id: str) -> None:
        """Detach a guest; of an unknown one, a previous daemon may have made the veth pair."""
        async with self._lock:
            await self._remove(self._guests.get(endpoint_id) or Guest(endpoint_id, ""))

    def set_offered(self, networks: Set[str]) -> None:
        """Set the networks that the cluster offers; `apply_offered` moves the present guests."""
        self._offered = networks

    async def repair_network(self) -> None:
        """Have the host's network checked now."""
        await self._network.repair()

    async def apply_offered(self) -> None:
        """Keep the guests of the networks that are not offered among themselves, until they are.

        Raises:
            DrayError: The filter could not be written; the next call repeats that.
        """
        async with self._lock:
            for endpoint_id in tuple(self._guests):
                old = self._guests[endpoint_id]
                if (stand_in := self._choose_stand_in(old.network)) == old.stand_in:
                    continue
                guest = self._guests[endpoint_id] = replace(old, stand_in=stand_in)
                try:
                    for member in (guest, *core.list_siblings(guest, self._guests.values())):
                        await self._attach(member)
                except BaseException:
                    self._guests[endpoint_id] = old
                    raise
                await self._store()

    async def complete(self, names: Mapping[str, tuple[str, ...]]) -> None:
        """Give the guests of a running container their names, and the interfaces that they lack.

        Args:
            names: By endpoint id.
        """
        async with self._lock:
            for endpoint_id in names.keys() & self._guests.keys():
                guest = self._guests[endpoint_id]
                if guest.needs_interface:
                    with log_failure(self._log, "guest has no interface", DrayError, OSError):
                        await asyncio.to_thread(plumbing.add_further_interface, guest, self.layout)
                self._guests[endpoint_id] = replace(
                    guest, names=names[endpoint_id], needs_interface=False
                )
            await self._store()

    async def release_unused_addresses(self) -> None:
        """Give back the addresses of the guests that the host had before it rebooted."""
        async with self._lock:
            await self._network.release_guests({guest.task_id for guest in self._guests.values()})

    @property
    def layout(self) -> AddressLayout:
        """The addresses of the node and the cluster."""
        return self._network.get_address_layout()

    def _choose_stand_in(self, network: str) -> str:
        if network in self._offered:
            return ""
        taken = (guest.stand_in for guest in self._guests.values() if guest.network == network)
        return next(filter(None, taken), "") or secrets.token_hex(_STAND_IN_BYTES)

    async def _attach(self, guest: Guest) -> Guest:
        networks = core.list_networks(guest, self._guests.values())
        attached = await self._network.attach_guest(
            guest.task_id, guest.service, networks, guest.mac_address
        )
        guest = replace(guest, address=attached.address, mac_address=attached.mac_address)
        self._guests[guest.endpoint_id] = guest
        return guest

    async def _remove(self, guest: Guest) -> None:
        self._guests.pop(guest.endpoint_id, None)
        siblings = core.list_siblings(guest, self._guests.values())
        if guest.netns and not siblings:
            self._left_events.pop(guest.netns, threading.Event()).set()
            with log_failure(self._log, "DNS of a former guest not restored", DrayError):
                await asyncio.to_thread(plumbing.restore_dns, guest.netns)
        await asyncio.to_thread(plumbing.delete_veth, guest)
        if siblings:
            await asyncio.to_thread(plumbing.restore_routes, guest.netns, self.layout)
        await self._store()
        await self._network.release_addresses(guest.task_id)
        for sibling in siblings:
            await self._attach(sibling)

    async def _store(self) -> None:
        self.publish()
        data = core.serialize_guests(self._guests.values())
        # Only the next daemon reads it, and a full disk must not keep a container from starting.
        with log_failure(self._log, "guests not saved", DrayError):
            await asyncio.to_thread(write_file, self._path, data, is_lasting=False)

    async def _redirect_dns(self, netns: str) -> None:
        """Redirect a container's queries now, or in the background once it has a namespace."""
        has_left = self._left_events[netns] = threading.Event()
        server = self.layout.gateway
        if await asyncio.to_thread(plumbing.has_netns, netns):
            await asyncio.to_thread(plumbing.redirect_dns, netns, server, has_left)
            return

        def redirect() -> None:
            with log_failure(self._log, "DNS of a guest not redirected", DrayError, OSError):
                plumbing.redirect_dns(netns, server, has_left)

        # A thread of its own, so that no other work of the daemon delays it.
        thread = ThreadPoolExecutor(1, "guest-dns")
        thread.submit(redirect)
        thread.shutdown(wait=False)
