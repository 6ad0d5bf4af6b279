"""The kernel shows whether a server takes the empty connection that it is offered."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from dray.node.network.linux.container_sockets import read_socket_table
from dray.node.network.linux.socket_probe import offer_connection
from tests.lab.wait import wait_for


@pytest.mark.parametrize("defer_s", [0, 600])
def test_an_offered_connection_stays_queued_until_it_is_accepted(defer_s):
    """It carries no data, and also reaches a server that defers accepting."""
    with socket.create_server(("", 0), backlog=128) as server:
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, defer_s)
        pid, port = os.getpid(), server.getsockname()[1]
        offer_connection(pid, port)
        wait_for(lambda: read_socket_table(pid).queues[port].length, "it is queued", deadline_s=60)
        offer_connection(pid, port)  # adds no second one
        connection, _ = server.accept()
        with connection:
            assert connection.recv(1) == b""
            table = read_socket_table(pid)
            assert (table.queues[port].length, table.list_queued(port)) == (0, set())


@pytest.mark.parametrize(
    ("hosts", "client_host"),
    [([""], "127.0.0.1"), (["::"], "127.0.0.1"), (["::"], "::1"), (["", "::1"], "::1")],
)
def test_connections_are_found_in_the_family_of_each_listener(hosts, client_host):
    """A family without a listener is not read, and an IPv4 client may reach an IPv6 listener."""
    with ExitStack() as stack:
        port = 0
        for host in hosts:
            family = socket.AF_INET6 if host else socket.AF_INET
            server = socket.create_server((host, port), family=family, dualstack_ipv6=host == "::")
            port = stack.enter_context(server).getsockname()[1]
        stack.enter_context(socket.create_connection((client_host, port), 60))
        wait_for(
            lambda: read_socket_table(os.getpid()).list_queued(port), "it is found", deadline_s=60
        )


def test_a_listener_with_the_backlog_of_nc_is_offered_no_connection():
    """It may exit after its first one."""
    with socket.create_server(("", 0), backlog=1) as server:
        pid, port = os.getpid(), server.getsockname()[1]
        offer_connection(pid, port)
        assert not read_socket_table(pid).queues[port].length


def test_a_process_that_waits_in_accept_is_offered_no_connection():
    """Its only connection is the real client's."""
    script = "import socket; socket.socket(fileno=0).accept()[0].send(b'!')"
    with (
        socket.create_server(("", 0), backlog=128) as server,
        subprocess.Popen([sys.executable, "-I", "-c", script], stdin=server) as child,
    ):
        try:
            wchan, port = Path(f"/proc/{child.pid}/wchan"), server.getsockname()[1]
            wait_for(lambda: "inet_csk_" in wchan.read_text(), "it accepts", deadline_s=60)
            offer_connection(os.getpid(), port)
            with socket.create_connection(("127.0.0.1", port), 60) as client:
                assert client.recv(1) == b"!"
        finally:
            child.kill()
