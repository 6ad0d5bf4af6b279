"""Builds the packets that make a silent TCP peer find out that its connection has ended.

A reset is accepted only with the right sequence number, which the node does not know. But a peer
responds to an unexpected SYN with an acknowledgement (RFC 5961, section 4), and that is reset like
any other packet of an ended connection. A connection that still exists is not affected.

Unlike `SOCK_DESTROY`, this needs no kernel option, and also reaches clients outside the cluster.
The probe is a SYN-ACK, because a Linux router with NAT passes one whatever its sequence number.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

PROBE_MATCH: Final = "tcp sequence 0 tcp ackseq 0"
"""Matches probes in nftables."""

_TCP: Final = 6
_SYN_ACK: Final = 0x12
_TTL: Final = 64
_IP_HEADER: Final = struct.Struct("!B7xBB2x4s4s")  # the kernel fills in length, id and checksum
_TCP_HEADER: Final = struct.Struct("!2s2s8xBB2xH2x")  # ports, length, flags, checksum


class TcpProbe(NamedTuple):
    """A connection as the probed peer, the destination, sees it. All are in network byte order."""

    source: bytes
    source_port: bytes
    destination: bytes
    destination_port: bytes

    def encode(self) -> bytes:
        """Return the IPv4 packet."""
        fields = (self.source_port, self.destination_port, _TCP_HEADER.size << 2, _SYN_ACK)
        pseudo_header = self.source + self.destination + struct.pack("!HH", _TCP, _TCP_HEADER.size)
        # The one's complement sum of 16-bit words is their remainder modulo 0xFFFF.
        checksum = -int.from_bytes(pseudo_header + _TCP_HEADER.pack(*fields, 0), "big") % 0xFFFF
        ip_header = _IP_HEADER.pack(0x45, _TTL, _TCP, self.source, self.destination)
        return ip_header + _TCP_HEADER.pack(*fields, checksum)
