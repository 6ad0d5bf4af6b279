"""Encodes and authenticates the datagrams that test a path to a peer's WireGuard port. Pure.

A probe must take the same way through NAT as WireGuard's packets, so it travels between the same
ports; nftables diverts it to the daemon by its first four bytes. It does not affect WireGuard, so
paths are tested while traffic uses another one.
"""

from __future__ import annotations

import hmac
import ipaddress
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from dray.addresses import HostPort

PROBE_MAGIC: Final = b"dray"  # WireGuard's messages begin with 1 to 4 and three zeros
ENDPOINTS_MAX: Final = 6
_HEADER: Final = struct.Struct(">4s?4sd")  # magic, is_reply, sender, sent_s
_ENDPOINT: Final = struct.Struct(">16sH")  # an IPv4 address is mapped into IPv6
_MAC_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class Probe:
    """A request, or the reply to one.

    Attributes:
        is_reply: Which of the two.
        sender: The sending node's IPv4 address in the tunnel.
        sent_s: When the request was sent, by its sender's monotonic clock.
        target: Where the request was sent to.
        endpoints: In a request, where its sender may be reached directly. In a reply, where the
            request came from.
    """

    is_reply: bool
    sender: str
    sent_s: float
    target: HostPort
    endpoints: tuple[HostPort, ...] = ()


def encode_probe(probe: Probe, secret: bytes) -> bytes:
    """Return the datagram, authenticated with the secret of the two nodes."""
    sender = ipaddress.IPv4Address(probe.sender).packed
    body = _HEADER.pack(PROBE_MAGIC, probe.is_reply, sender, probe.sent_s) + b"".join(
        map(_encode_endpoint, (probe.target, *probe.endpoints[:ENDPOINTS_MAX]))
    )
    return body + _sign(body, secret)


def decode_probe(datagram: bytes, get_secret: Callable[[str], bytes | None]) -> Probe | None:
    """Return the probe; None if it is malformed, or not from a node that has a secret."""
    body, mac = datagram[:-_MAC_BYTES], datagram[-_MAC_BYTES:]
    count, rest = divmod(len(body) - _HEADER.size, _ENDPOINT.size)
    if rest or not 1 <= count <= 1 + ENDPOINTS_MAX:
        return None
    _, is_reply, packed_sender, sent_s = _HEADER.unpack_from(body)
    sender = str(ipaddress.IPv4Address(packed_sender))
    secret = get_secret(sender)
    if secret is None or not hmac.compare_digest(mac, _sign(body, secret)):
        return None
    target, *endpoints = (
        _decode_endpoint(*fields) for fields in _ENDPOINT.iter_unpack(body[_HEADER.size :])
    )
    return Probe(is_reply, sender, sent_s, target, tuple(endpoints))


def _sign(body: bytes, secret: bytes) -> bytes:
    return hmac.digest(secret, body, "sha256")[:_MAC_BYTES]


def _encode_endpoint(endpoint: HostPort) -> bytes:
    host = endpoint.host if ":" in endpoint.host else f"::ffff:{endpoint.host}"
    return _ENDPOINT.pack(ipaddress.IPv6Address(host).packed, endpoint.port)


def _decode_endpoint(packed: bytes, port: int) -> HostPort:
    address = ipaddress.IPv6Address(packed)
    return HostPort(str(address.ipv4_mapped or address), port)
