"""The proxy for IPv6 clients of published ports, against servers on the loopback interface."""

from __future__ import annotations

import contextlib
import random
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from dray.node.network.core.ipam import derive_proxy_target
from dray.node.network.ipv6.proxy import PortProxyClient, stop_port_proxy
from dray.node.network.ipv6.proxy_child import derive_source_address
from dray.node.network.linux.port_claims import PortClaim

TARGET = derive_proxy_target("::1")


@pytest.fixture
def proxy(tmp_path):
    """Lend a client, and stop the proxy that it started."""
    yield PortProxyClient(tmp_path)
    stop_port_proxy(tmp_path)


@contextlib.contextmanager
def publish(proxy, protocol):
    """Yield an IPv4 server socket, and an IPv6 client that is connected to its port."""
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    with socket.socket(type=kind) as server, socket.socket(socket.AF_INET6, kind) as client:
        server.bind((TARGET, 0))
        if protocol == "tcp":
            server.listen()
        port = server.getsockname()[1]
        proxy.sync({PortClaim(protocol, "::1", port): "shop/web"}, keeps_others=False)
        assert proxy.problems == ()
        server.settimeout(30)
        client.settimeout(30)
        client.connect(("::1", port))
        yield server, client


def read_to_end(connection):
    """Return everything until the peer closes its side."""
    return b"".join(iter(lambda: connection.recv(65_536), b""))


def test_a_proxied_tcp_stream_supports_half_close_and_outlives_its_listener(proxy):
    """The reply comes after the client's end of file."""
    data = random.Random(1).randbytes(8 * 2**20)
    with publish(proxy, "tcp") as (server, client), ThreadPoolExecutor() as pool:
        accepted, (source, _) = server.accept()
        with accepted:
            proxy.sync({}, keeps_others=False)
            received = pool.submit(read_to_end, accepted)
            client.sendall(data)
            client.shutdown(socket.SHUT_WR)
            assert received.result(30) == data
            accepted.sendall(b"done")
        assert (read_to_end(client), source) == (b"done", derive_source_address("::1"))
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(client.getsockname()[:1] + server.getsockname()[1:])


def test_a_reset_is_passed_on(proxy):
    """A client must not take a broken response for a complete one."""
    with publish(proxy, "tcp") as (server, client):
        client.sendall(b"ab")
        with server.accept()[0] as accepted:
            accepted.recv(1)  # closing with unread data resets
        with pytest.raises(ConnectionResetError):
            client.recv(1)


def test_udp_proxying_continues_when_a_new_daemon_syncs_with_no_services(proxy, tmp_path):
    """That daemon knows no services yet."""
    with publish(proxy, "udp") as (server, client):
        PortProxyClient(tmp_path).sync({}, keeps_others=True)
        client.send(b"x" * 9_000)
        data, source = server.recvfrom(65_536)
        server.sendto(data.upper(), source)
        assert client.recv(65_536) == b"X" * 9_000


def test_a_busy_port_is_reported_and_retried(proxy):
    """The refusal names the service, so that `dray up` shows it."""
    with socket.create_server(("::1", 0), family=socket.AF_INET6) as other:
        owners = {PortClaim("tcp", "::1", other.getsockname()[1]): "shop/web"}
        proxy.sync(owners, keeps_others=False)
        assert list(proxy.refusals) == ["shop/web"]
    proxy.invalidate()
    proxy.sync(owners, keeps_others=False)
    assert (proxy.refusals, proxy.problems) == ({}, ())
