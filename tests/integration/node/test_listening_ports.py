"""A container's listening ports are read from the kernel's table of listeners."""

from __future__ import annotations

import subprocess
import sys

from dray.node.network.linux import container_sockets

LISTENER = """
import socket, subprocess, sys
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
held = [socket.create_server(("0.0.0.0", port)) for port in range(1000, 1600)]
held += [socket.create_server(("127.0.0.1", 81)), socket.create_connection(("127.0.0.1", 1000))]
for address in (("::", 82), ("::1", 83)):
    held.append(socket.create_server(address, family=socket.AF_INET6))
print(flush=True)
sys.stdin.read()
"""


def test_listening_ports_are_read_without_parsing_proc_net_tcp(monkeypatch):
    """They are those of the process' namespace, in both families, and fill several datagrams."""
    monkeypatch.delattr(container_sockets, "_read_tcp_tables")
    command = ["unshare", "--net", sys.executable, "-c", LISTENER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert container_sockets.listening_ports(process.pid) == (82, *range(1000, 1600))
