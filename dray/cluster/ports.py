"""Defines the default TCP and UDP ports of dray's daemons."""

from __future__ import annotations

from typing import Final

API_PORT: Final = 7400
GOSSIP_PORT: Final = 7401
SCHEDULER_METRICS_PORT: Final = 7402
NODE_METRICS_PORT: Final = 7403
TUNNEL_PORT: Final = 4790
"""Overlay traffic between nodes; not VXLAN's default 4789, which Swarm and others use."""
STORE_PORT: Final = 7404
"""Client port of managed etcd; not 2379, where a packaged etcd may be listening."""
PEER_PORT: Final = 7405
"""Peer port of managed etcd."""
LEASE_PORT: Final = 7407
"""UDP port on which witnesses renew the write leases of replicated volumes."""
METRICS_ENDPOINT_PORT: Final = 7408
"""On 127.0.0.1 inside a container with `x-dray.read_metrics`; not a port of the host."""
WIREGUARD_PORTS: Final = (7409, 7410)
"""UDP ports of encrypted overlay traffic, for even and odd key numbers."""
PATH_PROBE_PORTS: Final = (7411, 7412)
"""UDP ports of the daemon's probes of paths behind NAT; on the wire they use WireGuard's."""
NODE_TCP_PORTS: Final = (API_PORT, GOSSIP_PORT, STORE_PORT, PEER_PORT)
"""TCP ports at which other nodes reach a worker or a manager."""
NODE_UDP_PORTS: Final = (GOSSIP_PORT, LEASE_PORT)
"""UDP ports at which other nodes reach the daemons; overlay traffic has its own."""
DAEMON_PORTS: Final = tuple(
    sorted({*NODE_TCP_PORTS, *NODE_UDP_PORTS, TUNNEL_PORT, *WIREGUARD_PORTS, *PATH_PROBE_PORTS})
)
"""All ports of a host that dray may listen on."""
