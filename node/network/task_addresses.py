"""Assigns IP addresses, host-mode ports and resolv.conf files to this node's tasks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from dray.clock import Clock
from dray.cluster.ipv6 import map_to_ipv6
from dray.cluster.port_ranges import expand_short_ranges
from dray.errors import DrayError, Unavailable
from dray.model import (
    ProjectParts,
    PublishedPort,
    PublishMode,
    ServiceKey,
    SlotKey,
    TaskAssignment,
    TaskTemplate,
)
from dray.names import DOCKER_NETWORK, TaskId
from dray.node.interfaces import AttachRefused, TaskNetworkAttachment
from dray.node.network.core.attachments import (
    AttachedTask,
    Attachments,
    adopt_address,
    parse_attachments,
    release_address,
    serialize_attachments,
)
from dray.node.network.core.ipam import (
    NoFreeAddress,
    allocate_address,
    gateway_address_of,
    reserve_addresses,
)
from dray.node.network.core.table.isolation import (
    TaskFirewallInfo,
    build_task_firewall_info,
    derive_mac_address,
)
from dray.node.network.core.table.load_balancing import NFT_PROTOCOL_NAMES, NodePort
from dray.node.network.linux.port_claims import PortClaim, PortClaims
from dray.node.network.table_writer import TableWriter
from dray.node.network.worker import CoalescingRunner, SerialThreadWorker
from dray.node.runtime.interface import ContainerNetwork
from dray.node.system.files import make_directory, read_file
from dray.utils.atomic_files import write_file

ResolvConfRenderer = Callable[[TaskAssignment, TaskTemplate, str], str]
"""Content of a task's /etc/resolv.conf; the last argument is its resolver's address. May block."""


class TaskAddressManager:
    """This node's attached tasks. Assignments are in the nftables table before they return."""

    def __init__(
        self,
        directory: Path,
        claims: PortClaims,
        table: TableWriter,
        worker: SerialThreadWorker,
        clock: Clock,
        resolv_conf: ResolvConfRenderer | None,
    ) -> None:
        """Read nothing yet.

        Args:
            directory: For addresses.json and the containers' resolv.conf files.
            claims: The ports that this node publishes.
            table: Lets tasks be reached.
            worker: Reads and writes the files.
            clock: For the rest of addresses that were given back.
            resolv_conf: Makes the containers' resolv.conf; None: Docker's own is used.
        """
        self._directory = directory
        self._host_ports = HostPortAllocator(claims)
        self._table_writer = table
        self._worker = worker
        self._clock = clock
        self._render_resolv_conf = resolv_conf
        self._attachments: Attachments | None = None
        self._pending_adoptions: dict[TaskId, str] = {}  # before the node knew its subnet
        self._members: Mapping[SlotKey, Sequence[TaskId]] = {}
        self._file_writer = CoalescingRunner(self._write_attachments_file, asyncio.Lock())

    @property
    def subnet(self) -> str:
        """The subnet that addresses are given out of; empty: none yet."""
        return "" if self._attachments is None else self._attachments.address_pool.subnet

    @property
    def tasks(self) -> Mapping[TaskId, AttachedTask]:
        """The attached tasks."""
        return {} if self._attachments is None else self._attachments.tasks

    async def load_subnet(self, subnet: str) -> None:
        """Switch to a subnet, loading the allocations that a previous daemon saved for it."""
        attachments = await self._worker.run(self._read_attachments_file, subnet)
        for task_id, address in self._pending_adoptions.items():
            attachments = adopt_address(attachments, task_id, address)
        self._attachments, self._pending_adoptions = attachments, {}
        self.reserve(self._members)

    def reserve(self, members: Mapping[SlotKey, Sequence[TaskId]]) -> Mapping[SlotKey, str]:
        """Reserve the addresses of members; the next attachment or release stores them."""
        self._members = members
        if self._attachments is None or not members:
            return {}
        pool = reserve_addresses(self._attachments.address_pool, members, self._clock.unix_s())
        self._attachments = replace(self._attachments, address_pool=pool)
        return pool.reserved

    def reclaim_host_ports(self) -> None:
        """Claim the host-mode ports of all tasks, after a start of the daemon."""
        for task in self.tasks.values():
            self._host_ports.reclaim_ports(task)

    async def attach(
        self,
        task: TaskAssignment,
        template: TaskTemplate,
        parts: ProjectParts,
        ports: tuple[PublishedPort, ...],
        range6: str = "",
    ) -> TaskNetworkAttachment | AttachRefused:
        """Take an address and ports for a task; see `NodeNetwork.attach`.

        With `range6`, it also gets an IPv6 address.

        Raises:
            DrayError: They could not be written, and were given back.
        """
        assert self._attachments is not None
        outcome = allocate_address(
            self._attachments.address_pool, task.task_id, self._clock.unix_s(), task.slot
        )
        if isinstance(outcome, NoFreeAddress):
            return AttachRefused(outcome.message, retryable=outcome.retryable)
        before = self._attachments.tasks.get(task.task_id)
        host_ports = before.host_ports if before is not None else ()
        if not host_ports:
            claim_result = self._host_ports.claim_task_ports(
                task.slot.service_key, ports, self._attachments.tasks
            )
            if isinstance(claim_result, AttachRefused):
                return claim_result
            host_ports = claim_result
        local = build_task_firewall_info(outcome.address, template, parts)
        if range6:
            local = replace(local, address6=map_to_ipv6(range6, local.address))
        attached = AttachedTask(task.slot.service_key, local, host_ports)
        tasks = {**self._attachments.tasks, task.task_id: attached}
        self._attachments = Attachments(outcome.pool, tasks)
        try:
            await self._file_writer.run_and_wait()
            await self._table_writer.set_task(task.task_id, attached)
            resolv_conf = await self._write_resolv_conf(task, template)
        except DrayError:
            await self.release(task.task_id)
            raise
        network = ContainerNetwork(
            DOCKER_NETWORK,
            ipv4_address=local.address,
            mac_address=local.mac_address,
            resolv_conf=resolv_conf,
            nameserver=gateway_address_of(self.subnet) if resolv_conf else "",
        )
        return TaskNetworkAttachment(network, local.address, local.address6)

    async def attach_guest(
        self, task_id: TaskId, service: ServiceKey, networks: tuple[str, ...], mac_address: str
    ) -> TaskFirewallInfo:
        """Take an address for a plain container, or change its networks.

        It leaves the cluster through an interface of Docker's, never through the bridge.

        Raises:
            DrayError: No address is free, or it could not be written; `release` it.
        """
        assert self._attachments is not None
        outcome = allocate_address(self._attachments.address_pool, task_id, self._clock.unix_s())
        if isinstance(outcome, NoFreeAddress):
            raise Unavailable(outcome.message)
        mac_address = mac_address or derive_mac_address(outcome.address)
        local = TaskFirewallInfo(outcome.address, mac_address, networks, allows_egress=False)
        attached = AttachedTask(service, local)
        self._attachments = Attachments(outcome.pool, {**self.tasks, task_id: attached})
        await self._file_writer.run_and_wait()
        await self._table_writer.set_task(task_id, attached)
        return local

    async def adopt(self, task_id: TaskId, address: str) -> None:
        """Take the address that a running container holds; see `NodeNetwork.adopt_addresses`."""
        if self._attachments is None:
            self._pending_adoptions[task_id] = address
            return
        before = self._attachments
        self._attachments = adopt_address(before, task_id, address)
        if self._attachments is before:
            return
        tasks = self._attachments.tasks
        for other in {**before.tasks, **tasks}:
            if before.tasks.get(other) != tasks.get(other):
                await self._table_writer.set_task(other, tasks.get(other))
        await self._file_writer.run_and_wait()

    async def release(self, task_id: TaskId) -> None:
        """Give a task's address and ports back; see `NodeNetwork.release_addresses`."""
        self._pending_adoptions.pop(task_id, None)
        if (
            self._attachments is None
            or task_id not in self._attachments.address_pool.addresses_by_task
        ):
            return
        task = self._attachments.tasks.get(task_id)
        self._attachments = release_address(self._attachments, task_id, self._clock.unix_s())
        if task is not None and task.host_ports:
            self._host_ports.release_unused_ports(task.service, self._attachments.tasks)
        with contextlib.suppress(FileNotFoundError):
            self._resolv_conf_path(task_id).unlink()
        await self._table_writer.set_task(task_id, None)
        await self._file_writer.run_and_wait()

    async def release_ports(self, task_id: TaskId) -> None:
        """Give a task's host-mode ports back, and keep its address."""
        task = self.tasks.get(task_id)
        if self._attachments is None or task is None or not task.host_ports:
            return
        tasks = {**self._attachments.tasks, task_id: replace(task, host_ports=())}
        self._attachments = replace(self._attachments, tasks=tasks)
        self._host_ports.release_unused_ports(task.service, tasks)
        await self._table_writer.set_task(task_id, tasks[task_id])
        await self._file_writer.run_and_wait()

    def _resolv_conf_path(self, task_id: TaskId) -> Path:
        return self._directory / "resolv" / task_id

    async def _write_resolv_conf(self, task: TaskAssignment, template: TaskTemplate) -> str:
        """Return the path of the task's resolv.conf; empty: Docker makes it."""
        if self._render_resolv_conf is None:
            return ""
        path = self._resolv_conf_path(task.task_id)
        render, server = self._render_resolv_conf, gateway_address_of(self.subnet)

        def write() -> None:
            content = render(task, template, server).encode()
            make_directory(path.parent, 0o755)
            # Readable by any user in the container; not synced, as it is recreated after a crash.
            write_file(path, content, 0o644, is_lasting=False)

        await self._worker.run(write)
        return str(path)

    def _read_attachments_file(self, subnet: str) -> Attachments:
        make_directory(self._directory)
        return parse_attachments(read_file(self._directory / "addresses.json"), subnet)

    async def _write_attachments_file(self) -> None:
        assert self._attachments is not None
        data = serialize_attachments(self._attachments)
        await self._worker.run(write_file, self._directory / "addresses.json", data)


class HostPortAllocator:
    """The ports in host mode of this node's tasks, claimed in the name of their services."""

    def __init__(self, claims: PortClaims) -> None:
        self._port_claims = claims

    def claim_task_ports(
        self,
        service: ServiceKey,
        ports: Iterable[PublishedPort],
        tasks: Mapping[TaskId, AttachedTask],
    ) -> tuple[NodePort, ...] | AttachRefused:
        """Claim the ports of a new task of a service: all of them, or none.

        Args:
            ports: Its ports; those in ingress mode are ignored.
        """
        claimed_ports: list[NodePort] = []
        for port in expand_short_ranges(port for port in ports if port.mode is PublishMode.HOST):
            result = self._claim_port(port, _claim_owner_name(service))
            if isinstance(result, AttachRefused):
                self.release_unused_ports(service, tasks)
                return result
            claimed_ports.append(result)
        return tuple(claimed_ports)

    def _claim_port(self, port: PublishedPort, owner: str) -> NodePort | AttachRefused:
        protocol = NFT_PROTOCOL_NAMES.get(port.protocol)
        if protocol is None:
            what = f"{port.protocol.name} ports"
            return AttachRefused(f"{what} cannot be published: port {port.target} of the service")
        if port.published and not port.published_end:
            claim = PortClaim(protocol, port.host_ip, port.published, port.count)
            problem = self._port_claims.claim_port(claim, owner, takes_over=port.takes_over)
            number: int | None = None if problem else port.published
        else:
            numbers = range(port.published, port.published_end + 1) if port.published else ()
            number = self._port_claims.claim_first_free_port(protocol, port.host_ip, numbers, owner)
            problem = f"no port of {port.published}-{port.published_end}/{protocol} is free"
        if number is None:
            return AttachRefused(f"{problem}: publish another one, or free it", retryable=True)
        return NodePort(protocol, port.host_ip, number, port.target, port.count)

    def reclaim_ports(self, task: AttachedTask) -> None:
        """Reclaim a running task's ports after a restart; they stay published if that fails."""
        for port in task.host_ports:
            self._port_claims.claim_port(
                PortClaim(port.protocol, port.host_ip, port.published_port, port.count),
                _claim_owner_name(task.service),
            )

    def release_unused_ports(
        self, service: ServiceKey, tasks: Mapping[TaskId, AttachedTask]
    ) -> None:
        """Release the ports of a service that none of the tasks uses."""
        self._port_claims.release_all_except(
            _claim_owner_name(service),
            [
                PortClaim(port.protocol, port.host_ip, port.published_port, port.count)
                for task in tasks.values()
                if task.service == service
                for port in task.host_ports
            ],
        )


def _claim_owner_name(service: ServiceKey) -> str:
    return f"{service.project}/{service.service} (host mode)"
