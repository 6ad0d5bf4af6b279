"""The kernel's counters tell a running request from an idle connection."""

from __future__ import annotations

import subprocess
import sys

from dray.node.network.linux.container_sockets import list_inbound_connections

SERVER = """
import socket, subprocess, sys
for command in ("link set lo up", "address add 10.0.0.1 dev lo", "address add 10.0.0.2 dev lo"):
    subprocess.run(["ip", *command.split()], check=True)
server, held = socket.create_server(("::", 80), family=socket.AF_INET6, dualstack_ipv6=True), []
for source, requests, responses in [
    ("10.0.0.2", 0, 0), ("10.0.0.2", 1, 0), ("10.0.0.2", 2, 2), ("10.0.0.2", 3, 2),
    ("10.0.0.1", 4, 3),
]:
    client = socket.create_connection(("10.0.0.1", 80), source_address=(source, 0))
    held += [client, server.accept()[0]]
    for number in range(requests):
        client.send(b"?")
        held[-1].recv(1)
        if number < responses:
            held[-1].send(b"!")
            client.recv(1)
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
print(flush=True)
sys.stdin.read()
"""


def test_only_inbound_connections_awaiting_a_response_are_busy():
    """Outbound connections, and those of the container to itself, are not listed."""
    command = ["unshare", "--net", sys.executable, "-c", SERVER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        connections = list_inbound_connections(process.pid)
    states = {(c.received_segments, c.sent_segments): c.is_busy for c in connections}
    assert states == {(0, 0): False, (1, 0): True, (2, 2): False, (3, 2): True}
    assert len({connection.socket_id for connection in connections}) == 4
