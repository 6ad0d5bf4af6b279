"""Gives this machine its new address in its cluster, while its containers go on.

`Readdressing.run` is `dray readdress`, and `recover_quorum` is `dray recover-quorum`. The machine
keeps its identity as a node. Each step finds what an earlier try has done, so the command may be
repeated after any failure.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from dray.addresses import HostPort
from dray.cli.access.contact import Met, meet
from dray.cli.daemons import load_part
from dray.cli.machine.copies import take_over
from dray.cli.machine.core.proc import local_addresses
from dray.cli.machine.layout import Layout
from dray.cli.machine.settings_files import unit_variables
from dray.cli.machine.steps import Place, Steps
from dray.cli.machine.store.address import move_store
from dray.cli.machine.store.settings import known_as
from dray.cli.machine.supervision.services import Services
from dray.client import Client, ClientLimits
from dray.errors import DrayError, FailedPrecondition
from dray.model import NodeCondition
from dray.ports import API_PORT
from dray.tls import Tls

__all__ = ["Readdressed", "Readdressing"]

_LIMITS: Final = ClientLimits(call_s=3.0, attempt_s=3.0, unreachable_s=3.0)


@dataclass(frozen=True, slots=True)
class Readdressed:
    """A machine at its new address.

    Attributes:
        name: Its name in the cluster.
        address: Where the others reach it.
        cluster_id: The cluster.
        schedulers: Those that answer, its own first.
    """

    name: str
    address: str
    cluster_id: str
    schedulers: tuple[HostPort, ...]


@dataclass(frozen=True, slots=True)
class _Own:
    """This machine's node, as its files have it."""

    node_id: str
    cluster_id: str
    place: Place
    schedulers: tuple[HostPort, ...]
    ranges: tuple[str, str]


class Readdressing:
    """Gives one machine its new address."""

    def __init__(
        self,
        layout: Layout,
        services: Services,
        say: Callable[[str], None],
        confirms: Callable[[str], bool],
    ) -> None:
        """Change nothing yet.

        Args:
            layout: The machine's paths.
            services: Its daemons.
            say: Gets a line for each step, and warnings.
            confirms: Is told the managers without which this one is to go on, and returns whether
                the person still wants that.
        """
        self._layout = layout
        self._confirms = confirms
        self._steps = Steps(layout, services, say)
        self._steps.takes_over = True

    async def run(self, host: HostPort | None, address: str, *, is_alone: bool) -> Readdressed:
        """Give the machine its new address, and wait until its node is ready there.

        Args:
            host: A manager where it is now; None: those that this machine knows are asked.
            address: This machine's IP address; empty: that of its default route.
            is_alone: Of a manager: go on without the others if none of them runs.

        Raises:
            FailedPrecondition: The machine is in no cluster, no manager answers, or something is
                missing here.
            DrayError: A step failed; the command can be repeated.
        """
        steps, layout = self._steps, self._layout
        own = await asyncio.to_thread(self._own, address)
        address = await steps.address(own.place)
        is_manager = await asyncio.to_thread(layout.store_settings.exists)
        if is_alone and not is_manager:
            raise FailedPrecondition("this machine is not a manager: leave out --alone")
        await steps.check(
            own.place, address, is_manager=is_manager, ranges=own.ranges, is_new=False
        )
        tls = await asyncio.to_thread(layout.identity.read)
        managers = await self._managers(own, host, tls)
        await take_over(layout, managers)
        schedulers = (HostPort(address, API_PORT), *managers) if is_manager else managers
        known = [str(each) for each in schedulers]
        if managers and not is_alone:  # at once: others replace the tasks of a silent machine
            await steps.start_node("readdress", own.place, address, known)
        if is_manager:
            hosts = [each.host for each in managers]
            await move_store(steps, address, hosts, is_alone=is_alone, confirms=self._confirms)
            await steps.start_scheduler("readdress", address, tls)
        elif not managers:
            raise FailedPrecondition(
                f"no manager answers at its old address: {', '.join(map(str, own.schedulers))}",
                hint="give the current address of one: dray readdress ADDRESS",
            )
        await steps.start_node("readdress", own.place, address, known)

        async def is_ready() -> bool:
            async with Client(schedulers, tls=tls, limits=_LIMITS) as client:
                node = (await client.get_node(own.node_id)).node
            info = None if node is None else node.info
            if node is None or info is None or info.advertise_address != address:
                return False
            return node.condition is NodeCondition.READY

        await steps.until("node", is_ready)
        return Readdressed(own.place.name, address, own.cluster_id, schedulers)

    async def recover_quorum(self) -> Readdressed:
        """Continue as the only manager, at the same address.

        Raises:
            FailedPrecondition: This host is no manager, or others still run.
            DrayError: A step failed; the command can be repeated.
        """
        _, address = await asyncio.to_thread(known_as, self._layout)
        if not address:
            raise FailedPrecondition(
                "this host is not a manager with a managed etcd",
                hint="run it on a manager that is left; if there is none: `dray restore FILE`",
            )
        if not await asyncio.to_thread(_is_here, address):
            raise FailedPrecondition(
                f"this manager no longer has its address {address}", hint="dray readdress --alone"
            )
        return await self.run(None, address, is_alone=True)

    def _own(self, address: str) -> _Own:
        """Return what this machine is in its cluster."""
        layout = self._layout
        if not layout.node_settings.is_file():
            raise FailedPrecondition("this machine is not in a cluster", hint="dray join")
        settings: Any = load_part("dray.node.settings", "node").NodeSettings.load(
            [], unit_variables(layout.settings / "node.env"), default_file=layout.node_settings
        )
        files = settings.tls_files
        if files is None or files.cert != layout.identity.cert:
            raise FailedPrecondition(
                "this cluster was not created by `dray init`; its settings are managed by you",
                hint=f"change the addresses in {layout.settings}, and restart the daemons",
            )
        config = (
            load_part("dray.node.agent.disk.data_folder", "node")
            .Disk(settings.data_dir)
            .read_config()
        )
        if config is None:
            raise FailedPrecondition(
                "this machine has not joined its cluster yet", hint="dray join"
            )
        cluster = config.cluster
        return _Own(
            config.record.node_id,
            config.record.cluster_id,
            Place(settings.name, address, settings.docker_host),
            tuple(dict.fromkeys((*settings.scheduler, *config.schedulers))),
            (cluster.range_cidr, cluster.vip_range_cidr),
        )

    async def _managers(self, own: _Own, host: HostPort | None, tls: Tls) -> tuple[HostPort, ...]:
        """Return the other managers that answer."""
        if host is None:
            others = [each for each in own.schedulers if not _is_here(each.host)]
            answers = await asyncio.gather(*(_is_ours(each, tls) for each in others))
            return tuple(each for each, is_ours in zip(others, answers, strict=True) if is_ours)
        if _is_here(host.host):
            raise FailedPrecondition(
                f"{host.host} is this machine: give the address of another manager"
            )
        match await asyncio.to_thread(meet, host, tls):
            case Met.OTHERS:
                raise FailedPrecondition(f"{host} belongs to another cluster than this machine")
            case Met.REFUSES:
                raise FailedPrecondition(
                    f"{host} does not accept this machine's certificate: it has expired, or the "
                    "machine was removed",
                    hint=f"`dray join {host.host}`, with a token, gets a new one",
                )
            case Met.OURS:
                return (host,)


async def _is_ours(address: HostPort, tls: Tls) -> bool:
    try:
        return await asyncio.to_thread(meet, address, tls) is Met.OURS
    except DrayError:
        return False


def _is_here(host: str) -> bool:
    """Return whether this machine has an address. To bind it says nothing: any may be allowed."""
    try:
        address = socket.gethostbyname(host)
    except OSError:
        return False
    return address in local_addresses(Path("/proc/net/fib_trie").read_text())
