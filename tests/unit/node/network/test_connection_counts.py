"""Connections to a container, counted from its socket table."""

from __future__ import annotations

import os
import socket

import pytest

from dray.errors import Unavailable
from dray.node.network.linux.container_sockets import (
    count_inbound_connections,
    count_open_connections,
)

HEAD = "  sl  local_address rem_address   st tx_queue rx_queue\n"
TCP = HEAD + (
    "   0: 00000000:1B58 00000000:0000 0A 0:0 0\n"  # listens at 7000
    "   1: 0202C00A:1B58 0204C00A:C350 01 0:0 0\n"  # a client of another container
    "   2: 0100007F:1B58 0100007F:C351 01 0:0 0\n"  # its own health check
    "   3: 0202C00A:1B58 0204C00A:C352 06 0:0 0\n"  # has ended
    "   4: 0202C00A:C353 0204C00A:1538 01 0:0 0\n"  # it is a client itself
    "   5: 0202C00A:1B58 0202C00A:C354 01 0:0 0\n"  # of its own, by its own name
    "   6: 0202C00A:C354 0202C00A:1B58 01 0:0 0\n"
)
TCP6 = HEAD + (
    "   0: 00000000000000000000000000000000:1F90 00000000000000000000000000000000:0000 0A 0:0 0\n"
    "   1: 0000000000000000FFFF00000202C00A:1F90 0000000000000000FFFF00000204C00A:C350 01 0:0 0\n"
    "   2: 0000000000000000FFFF00000100007F:1F90 0000000000000000FFFF00000100007F:C350 01 0:0 0\n"
    "   3: 00000000000000000000000001000000:1F90 00000000000000000000000001000000:C350 01 0:0 0\n"
)


def test_only_inbound_connections_are_counted() -> None:
    """Others' connections to ports where the container listens, by IPv4 or by sockets for both."""
    assert count_inbound_connections([TCP]) == 1
    assert count_inbound_connections([TCP, TCP6]) == 2
    assert count_inbound_connections([HEAD]) == 0
    handshake = "   7: 0202C00A:1B58 0204C00A:C355 03 0:0 0\n"
    assert count_inbound_connections([TCP + handshake]) == 2


def test_counting_reads_proc_ignores_self_connections_and_fails_for_a_dead_pid() -> None:
    """The kernel's own table is read; this process has no client but itself."""
    listening = socket.create_server(("127.0.0.1", 0))
    with listening, socket.create_connection(listening.getsockname()):
        assert count_open_connections(os.getpid()) == 0
    with pytest.raises(Unavailable, match="process 9999999"):
        count_open_connections(9_999_999)
