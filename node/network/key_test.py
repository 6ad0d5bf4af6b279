"""Tests a key before any container's traffic depends on it.

A full-size ping goes to each peer the way that the tunnel's packets will: through the key's
interface, the peer's firewall and its VXLAN device. The reply returns through the tunnel in use.
Every node tests its own direction.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Sequence
from typing import Final

from dray.cluster.ports import TUNNEL_PORT
from dray.errors import FailedPrecondition
from dray.model import NO_KEY
from dray.node.core.icmp import PACKET_BYTES_MIN
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.ipam import gateway_address_of
from dray.node.network.core.mesh.layout import limit_mtu
from dray.node.network.core.steps import ENCAPSULATION_BYTES
from dray.node.network.core.tunnel_probe import encapsulate_ping
from dray.node.network.core.wireguard import (
    PLAIN_PROBE_MARK,
    WIREGUARD_BYTES,
    describe_tunnel_ports,
    get_interface_name,
)
from dray.node.network.linux.ping import PING_ATTEMPTS, open_pinger

__all__ = ["find_change_problem"]

_OVERHEAD_BYTES: Final = ENCAPSULATION_BYTES + WIREGUARD_BYTES
_SMALL_BYTES: Final = PACKET_BYTES_MIN + 4  # differs from the size of an ordinary ping
_SEND_BUFFER_BYTES: Final = 4 * 1024 * 1024  # for two pings to each of 1,000 peers
_SO_SNDBUFFORCE: Final = 32  # asm-generic/socket.h


async def find_change_problem(
    config: NetworkConfig, peers: Collection[NetworkPeer], underlay_mtu: int
) -> str:
    """Return why traffic would not reach all these peers after the change; empty: it would.

    Raises:
        FailedPrecondition: The test cannot be made.
    """
    state = config.encryption
    assert state is not None
    number = state.next_key_number
    if number != NO_KEY and (
        keyless := [peer for peer in peers if number not in dict(peer.public_keys)]
    ):
        return f"it has not received the key of {_name_peers(keyless)}"
    plain = set(config.list_plain_peers(state.next_plain_zones))
    groups: dict[tuple[int, int], list[NetworkPeer]] = {}
    for peer in peers:
        size = limit_mtu(config, peer, underlay_mtu - _OVERHEAD_BYTES)
        groups.setdefault((NO_KEY if peer in plain else number, size), []).append(peer)
    for (key_number, size), group in groups.items():
        if problem := await _find_key_problem(config, key_number, group, size):
            return problem
    return ""


async def _find_key_problem(
    config: NetworkConfig, key_number: int, peers: Collection[NetworkPeer], full_bytes: int
) -> str:
    underlay_mtu = full_bytes + _OVERHEAD_BYTES
    by_gateway = {gateway_address_of(peer.subnet): peer for peer in peers}
    with _open_socket(config.address, key_number) as sender, open_pinger() as pinger:

        def send(request: bytes, gateway: str) -> None:
            peer = by_gateway[gateway]
            datagram = encapsulate_ping(request, config.subnet, peer.subnet)
            sender.sendto(datagram, (peer.address, TUNNEL_PORT))

        def list_silent(size: int) -> list[str]:
            return [gateway for gateway in by_gateway if size not in pinger.replied_sizes(gateway)]

        for _ in range(PING_ATTEMPTS):
            if not (silent := list_silent(full_bytes)):
                break
            # An ordinary ping first, or a stateful firewall here would drop the replies.
            await pinger.ping_and_wait(dict.fromkeys(silent, (PACKET_BYTES_MIN,)), PACKET_BYTES_MIN)
            sizes = dict.fromkeys(silent, (_SMALL_BYTES, full_bytes))
            await pinger.ping_and_wait(sizes, full_bytes, send=send)
        failed, ports = set(list_silent(full_bytes)), describe_tunnel_ports(key_number)
        for size, problem in (
            (PACKET_BYTES_MIN, "{} does not respond through the tunnel that is in use"),
            (_SMALL_BYTES, f"it cannot reach {{}}: open {ports} on both, and between them"),
            (
                full_bytes,
                f"packets of {underlay_mtu} bytes do not reach {{}}: set the MTU of both hosts to "
                "what the network between them supports (ip link set … mtu …)",
            ),
        ):
            if silent := [gateway for gateway in list_silent(size) if gateway in failed]:
                return problem.format(_name_peers([by_gateway[gateway] for gateway in silent]))
    return ""


def _name_peers(peers: Sequence[NetworkPeer]) -> str:
    more = f" and {len(peers) - 1} more" if len(peers) > 1 else ""
    return f"{peers[0].address}{more}"


def _open_socket(address: str, key_number: int) -> socket.socket:
    """Return a UDP socket that sends with a key, whichever one the tunnel uses."""
    sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        if key_number == NO_KEY:
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, PLAIN_PROBE_MARK)
        else:
            name = get_interface_name(key_number).encode()
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, name)
        sender.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _SEND_BUFFER_BYTES)
        sender.bind((address, 0))
    except OSError as error:
        sender.close()
        raise FailedPrecondition(f"cannot send a test packet: {error.strerror}") from error
    return sender
