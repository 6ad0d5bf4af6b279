"""Defines the ports that services publish outside the cluster."""

from __future__ import annotations

import enum
from dataclasses import dataclass


class PortProtocol(enum.Enum):
    """Transport of a port."""

    TCP = 1
    UDP = 2
    SCTP = 3


class PublishMode(enum.Enum):
    """Where a published port listens: on every node, or only on the nodes that run a task."""

    INGRESS = 1
    HOST = 2


@dataclass(frozen=True, slots=True)
class PublishedPort:
    """One port or range that is reachable from outside the cluster.

    Ranges are written out, unless the service has many ports: see `dray.cluster.port_ranges`.

    Attributes:
        target: Port in the container, 1 to 65535.
        published: Port on the nodes, 1 to 65535; 0: chosen by dray.
        published_end: Last port of the range to choose `published` from; 0: no range.
        protocol: Transport.
        mode: Every node or only those with a task.
        host_ip: Address of the node to listen on; empty: all.
        name: Name of the port, for SRV records; empty: none.
        app_protocol: "http", "grpc" …; for display and proxies.
        takes_over: Receive new connections even while another program on the node holds the port,
            as during a migration. Changing it does not replace tasks.
        target_end: Last container port of a range, which is published one to one from `published`
            on; 0: one port.
    """

    target: int
    published: int = 0
    published_end: int = 0
    protocol: PortProtocol = PortProtocol.TCP
    mode: PublishMode = PublishMode.INGRESS
    host_ip: str = ""
    name: str = ""
    app_protocol: str = ""
    takes_over: bool = False
    target_end: int = 0

    @property
    def count(self) -> int:
        """How many ports it publishes."""
        return max(1, self.target_end - self.target + 1)

    @property
    def last_published(self) -> int:
        """The highest port of the nodes that it may take."""
        return max(self.published + self.count - 1, self.published_end)

    @property
    def listens_on(self) -> str:
        """Address of the node that it listens on; empty: all of them."""
        return "" if self.host_ip in ("0.0.0.0", "::") else self.host_ip  # noqa: S104 - compared
