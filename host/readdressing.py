"""Changes this host's address in its cluster, or recovers quorum, without stopping containers.

`HostReaddresser.run` implements `dray readdress`, and `recover_quorum` implements `dray cluster
recover-quorum`. The node keeps its identity. Every step is idempotent, so the command can be
retried after any failure.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.access.tls_probe import ProbeResult, probe_scheduler
from dray.addresses import HostPort
from dray.client import Client, ClientLimits
from dray.cluster.mesh import derive_mesh_address, is_mesh_address
from dray.cluster.ports import API_PORT
from dray.errors import DrayError, FailedPrecondition
from dray.host.clone_guard import adopt_node_identity
from dray.host.core.reachability import IPV6_NEEDS_ENCRYPTION, check_mesh_node
from dray.host.layout import HostLayout
from dray.host.settings_files import (
    read_node_settings,
)
from dray.host.steps import HostOptions, SetupSteps
from dray.host.store.address import readdress_etcd
from dray.host.store.settings import read_member_name_and_address
from dray.host.supervision.services import ServiceManager
from dray.machine.local_addresses import parse_local_addresses
from dray.model import NodeCondition
from dray.node.agent.disk.data_directory import DataDirectory
from dray.tls import Tls

_CLIENT_TIMEOUTS: Final = ClientLimits(call_s=3.0, attempt_s=3.0, unreachable_s=3.0)


@dataclass(frozen=True, slots=True)
class ReaddressResult:
    """The result of changing a host's address.

    Attributes:
        name: The node's name.
        address: Its new advertise address.
        schedulers: The schedulers that respond, its own first.
    """

    name: str
    address: str
    cluster_id: str
    schedulers: tuple[HostPort, ...]


@dataclass(frozen=True, slots=True)
class _LocalNode:
    """This host's node, as read from its files."""

    node_id: str
    cluster_id: str
    host_options: HostOptions
    schedulers: tuple[HostPort, ...]
    cluster_cidrs: tuple[str, str]
    is_encrypted: bool = False
    is_ipv6: bool = False


class HostReaddresser:
    """Runs `dray readdress` and `dray cluster recover-quorum` on one host."""

    def __init__(
        self,
        layout: HostLayout,
        services: ServiceManager,
        report: Callable[[str], None],
        confirm: Callable[[str], bool],
    ) -> None:
        """Prepare without changing anything.

        Args:
            services: Controls its daemons.
            confirm: Asks the user whether to continue without the managers that it is given.
        """
        self._layout = layout
        self._confirm_continue_alone = confirm
        self._steps = SetupSteps(layout, services, report)
        self._steps.is_existing_member = True

    async def run(
        self, host: HostPort | None, address: str, *, is_alone: bool, is_behind_nat: bool = False
    ) -> ReaddressResult:
        """Switch to the new address, and wait until the node is ready there.

        Args:
            host: The current address of a manager; None to try the known ones.
            address: This host's IP address; empty to detect it.
            is_alone: On a manager, continue without the others if none of them runs.
            is_behind_nat: Switch to a mesh address. A node keeps one unless `address` is given.

        Raises:
            FailedPrecondition: The host is in no cluster, no manager responds, or a preflight check
                fails.
            DrayError: A step failed; the command can be retried.
        """
        steps, layout = self._steps, self._layout
        local = await asyncio.to_thread(self._read_local_node, address)
        known = (host,) if host is not None else () if is_alone else local.schedulers
        others = await asyncio.to_thread(
            lambda: [manager for manager in known if not _is_local_host(manager.host)]
        )
        address = await steps.resolve_advertise_address(local.host_options, others)
        is_manager = await asyncio.to_thread(layout.etcd_settings_file.exists)
        if is_alone and not is_manager:
            raise FailedPrecondition("this node is not a manager: omit --alone")
        address = _confirm_address(
            local, address, is_manager=is_manager, is_behind_nat=is_behind_nat
        )
        await steps.check_preflight(
            local.host_options,
            address,
            is_manager=is_manager,
            ranges=local.cluster_cidrs,
            is_new=False,
        )
        tls = await asyncio.to_thread(layout.node_tls_files.read)
        managers = await self._find_responding_managers(local, host, tls)
        await adopt_node_identity(layout, managers)
        schedulers = (HostPort(address, API_PORT), *managers) if is_manager else managers
        scheduler_addresses = [str(scheduler) for scheduler in schedulers]
        if managers and not is_alone:  # first, or the node's tasks would be rescheduled
            await steps.start_node("readdress", local.host_options, address, scheduler_addresses)
        if is_manager:
            hosts = [manager.host for manager in managers]
            await readdress_etcd(
                steps, address, hosts, is_alone=is_alone, confirm=self._confirm_continue_alone
            )
            await steps.start_scheduler("readdress", address, tls)
        elif not managers:
            raise FailedPrecondition(
                f"no manager responds at its old address: {', '.join(map(str, local.schedulers))}",
                hint="give the current address of one: dray readdress ADDRESS",
            )
        await steps.start_node("readdress", local.host_options, address, scheduler_addresses)

        async def is_ready() -> bool:
            async with Client(schedulers, tls=tls, limits=_CLIENT_TIMEOUTS) as client:
                node = (await client.get_node(local.node_id)).node
            info = None if node is None else node.info
            if node is None or info is None or info.advertise_address != address:
                return False
            return node.condition is NodeCondition.READY

        await steps.wait_for_daemon("node", is_ready)
        return ReaddressResult(local.host_options.name, address, local.cluster_id, schedulers)

    async def recover_quorum(self) -> ReaddressResult:
        """Continue as the only manager, at the same address.

        Raises:
            FailedPrecondition: This host is no manager, or others still run.
            DrayError: A step failed; the command can be repeated.
        """
        _, address = await asyncio.to_thread(read_member_name_and_address, self._layout)
        if not address:
            raise FailedPrecondition(
                "this host is not a manager with a managed etcd",
                hint="run it on a surviving manager; if there is none: "
                "`dray cluster restore-state FILE`",
            )
        if not await asyncio.to_thread(_is_local_host, address):
            raise FailedPrecondition(
                f"this manager no longer has its address {address}", hint="dray readdress --alone"
            )
        return await self.run(None, address, is_alone=True)

    def _read_local_node(self, address: str) -> _LocalNode:
        """Read the local node's identity and settings."""
        layout = self._layout
        if not layout.node_settings_file.is_file():
            raise FailedPrecondition("this host is not in a cluster", hint="dray join")
        settings = read_node_settings(layout)
        files = settings.tls_files
        if files is None or files.cert != layout.node_tls_files.cert:
            raise FailedPrecondition(
                "this cluster was not created by `dray init`; its settings are managed by you",
                hint=f"change the addresses in {layout.settings_directory}, "
                "and restart the daemons",
            )
        config = DataDirectory(settings.data_dir).read_config()
        if config is None:
            raise FailedPrecondition("this host has not joined its cluster yet", hint="dray join")
        cluster = config.cluster
        if not address and is_mesh_address(settings.advertise):
            address = settings.advertise
        return _LocalNode(
            config.record.node_id,
            config.record.cluster_id,
            HostOptions(settings.name, address, settings.docker_host),
            tuple(dict.fromkeys((*settings.scheduler, *config.schedulers))),
            (cluster.range_cidr, cluster.vip_range_cidr),
            cluster.encryption is not None and cluster.encryption.is_enforced,
            ":" in settings.advertise,
        )

    async def _find_responding_managers(
        self, local: _LocalNode, host: HostPort | None, tls: Tls
    ) -> tuple[HostPort, ...]:
        """Return the other managers that respond."""
        if host is None:
            others = [address for address in local.schedulers if not _is_local_host(address.host)]
            results = await asyncio.gather(
                *(_is_cluster_scheduler(address, tls) for address in others)
            )
            return tuple(
                address for address, is_ours in zip(others, results, strict=True) if is_ours
            )
        if _is_local_host(host.host):
            raise FailedPrecondition(
                f"{host.host} is this host: give the address of another manager"
            )
        match await asyncio.to_thread(probe_scheduler, host, tls):
            case ProbeResult.OTHER_CLUSTER:
                raise FailedPrecondition(f"{host} belongs to a different cluster than this node")
            case ProbeResult.CERTIFICATE_REJECTED:
                raise FailedPrecondition(
                    f"{host} does not accept this node's certificate: it has expired, or the "
                    "node was removed",
                    hint=f"`dray join {host.host}`, with a token, gets a new one",
                )
            case ProbeResult.ACCEPTED:
                return (host,)


async def _is_cluster_scheduler(address: HostPort, tls: Tls) -> bool:
    try:
        return await asyncio.to_thread(probe_scheduler, address, tls) is ProbeResult.ACCEPTED
    except DrayError:  # any failure counts as no response
        return False


def _is_local_host(host: str) -> bool:
    """Return whether an address is local. A test bind proves nothing with `ip_nonlocal_bind`."""
    try:
        address = socket.gethostbyname(host)
    except OSError:  # the name does not resolve
        return False
    return address in parse_local_addresses(Path("/proc/net/fib_trie").read_text())


def _confirm_address(
    local: _LocalNode, address: str, *, is_manager: bool, is_behind_nat: bool
) -> str:
    """Return the address to advertise; refuse one that needs WireGuard in a plain cluster."""
    if is_behind_nat:
        check_mesh_node(
            "is behind NAT",
            is_manager=is_manager,
            is_encrypted=local.is_encrypted,
            is_ipv6=local.is_ipv6,
        )
        return derive_mesh_address(local.node_id)
    if ":" in address and not local.is_encrypted:
        raise FailedPrecondition(IPV6_NEEDS_ENCRYPTION, hint="`dray cluster network encrypt`")
    return address
