"""Reserves host ports for tasks that publish ports in host mode."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dray.model import PublishedPort, PublishMode, ServiceKey
from dray.names import TaskId
from dray.node.interfaces import AttachRefused
from dray.node.network.core.attachments import AttachedTask
from dray.node.network.core.table.load_balancing import NFT_PROTOCOL_NAMES, NodePort
from dray.node.network.linux.port_claims import PortClaim, PortClaims

__all__ = ["HostPortAllocator"]


class HostPortAllocator:
    """The ports in host mode of this node's tasks, claimed in the name of their services."""

    def __init__(self, claims: PortClaims) -> None:
        """Claim nothing yet."""
        self._port_claims = claims

    def claim_task_ports(
        self,
        service: ServiceKey,
        ports: Iterable[PublishedPort],
        tasks: Mapping[TaskId, AttachedTask],
    ) -> tuple[NodePort, ...] | AttachRefused:
        """Claim the ports of a new task of a service: all of them, or none.

        Args:
            service: The task's service.
            ports: Its ports; those in ingress mode are ignored.
            tasks: The attached tasks.
        """
        claimed_ports: list[NodePort] = []
        for port in ports:
            if port.mode is not PublishMode.HOST:
                continue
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
            claim = PortClaim(protocol, port.host_ip, port.published)
            problem = self._port_claims.claim_port(claim, owner, takes_over=port.takes_over)
            number: int | None = None if problem else port.published
        else:
            numbers = range(port.published, port.published_end + 1) if port.published else ()
            number = self._port_claims.claim_first_free_port(protocol, port.host_ip, numbers, owner)
            problem = f"no port of {port.published}-{port.published_end}/{protocol} is free"
        if number is None:
            return AttachRefused(f"{problem}: publish another one, or free it", retryable=True)
        return NodePort(protocol, port.host_ip, number, port.target)

    def reclaim_ports(self, task: AttachedTask) -> None:
        """Reclaim a running task's ports after a restart; they stay published if that fails."""
        for port in task.host_ports:
            self._port_claims.claim_port(
                PortClaim(port.protocol, port.host_ip, port.published_port),
                _claim_owner_name(task.service),
            )

    def release_unused_ports(
        self, service: ServiceKey, tasks: Mapping[TaskId, AttachedTask]
    ) -> None:
        """Release the ports of a service that none of the tasks uses."""
        self._port_claims.release_all_except(
            _claim_owner_name(service),
            [
                PortClaim(port.protocol, port.host_ip, port.published_port)
                for task in tasks.values()
                if task.service == service
                for port in task.host_ports
            ],
        )


def _claim_owner_name(service: ServiceKey) -> str:
    return f"{service.project}/{service.service} (host mode)"
