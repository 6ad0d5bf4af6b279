"""Keeps the node's IPv6 side in step with its IPv4 table. The functions block."""

from __future__ import annotations

from pathlib import Path

from dray.cluster.port_reports import PortRefusal
from dray.node.interfaces import NetworkConfig
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.ipv6.host import undo_changes
from dray.node.network.ipv6.proxy import PortProxyClient, stop_port_proxy
from dray.node.network.ipv6.router import ContainerRouter
from dray.node.network.linux.nft import NftClient
from dray.node.network.linux.port_claims import PortClaims

__all__ = ["NodeIpv6", "remove_ipv6"]


class NodeIpv6:
    """The node's IPv6 side; its failures never hold up IPv4. Calls must not overlap."""

    def __init__(self, run_dir: Path, claims: PortClaims) -> None:
        """Change nothing yet."""
        self._port_claims = claims
        self._proxy = PortProxyClient(run_dir)
        self.router = ContainerRouter(run_dir)

    @property
    def port_refusals(self) -> dict[str, tuple[PortRefusal, ...]]:
        """The ports on IPv6 addresses that the last `sync` could not bind, by service."""
        return self._proxy.refusals

    def request_check(self) -> None:
        """Make the next `sync` check everything, not only what has changed."""
        self._proxy.invalidate()
        self.router.invalidate()

    def sync(
        self, config: NetworkConfig, balancer: LoadBalancerTable, nft: NftClient
    ) -> tuple[str, ...]:
        """Follow a write of the IPv4 table; return a message for each problem."""
        is_on = bool(config.range6_cidr)
        self._proxy.sync(
            self._port_claims.list_owners() if is_on else {},
            keeps_others=is_on and balancer.is_handing_over,
        )
        self.router.sync(config, balancer, nft)
        return (*self._proxy.problems, *self.router.problems)


def remove_ipv6(run_dir: Path) -> None:
    """Remove what `NodeIpv6` has added to the host."""
    stop_port_proxy(run_dir)
    undo_changes(run_dir)
