"""Tracked connections are deleted as the `conntrack` tool sees it. In a network of its own."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from dray.errors import Unavailable
from dray.machine.tools import run_tool
from dray.node.network.core.netlink import ConntrackFilter
from dray.node.network.linux import firewall
from dray.node.network.linux.firewall import delete_flows
from tests.lab.inside import CLONE_NEWNET, unshare

# 127.0.0.9 stands for 127.0.0.3 as a service's address does; connections to port 99 have a zone.
TABLE = """
table ip mine {
    chain zones { type filter hook output priority raw; udp dport 99 ct zone set 7; }
    chain out { type nat hook output priority -100; ip daddr 127.0.0.9 dnat to 127.0.0.3; }
}
"""
Inside = Callable[[Callable[[], None]], None]


@pytest.fixture
def inside() -> Iterator[Inside]:
    """Give what runs a function in a network that tracks connections."""
    with ThreadPoolExecutor(1) as thread:
        thread.submit(unshare, CLONE_NEWNET).result()
        thread.submit(run_tool, "ip", "link", "set", "lo", "up").result()
        thread.submit(run_tool, "nft", "-f", "/dev/stdin", text=TABLE).result()
        yield lambda function: thread.submit(function).result()


def send(source: str, target: str, *ports: int) -> None:
    """Begin a UDP flow to each port."""
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.bind((source, 0))
        for port in ports:
            sender.sendto(b"x", (target, port))


def tracked() -> list[tuple[str, ...]]:
    """Return protocol, source, target and port of each connection."""
    pattern = r"(?m)^(tcp|udp) .*?src=(\S+) dst=(\S+) sport=\d+ dport=(\d+)"
    return sorted(re.findall(pattern, run_tool("conntrack", "-L")))


def test_connections_from_and_to_an_address_are_deleted(inside: Inside) -> None:
    """Also those that reach it by another address, and in a zone; no other one does."""

    def do() -> None:
        send("127.0.0.3", "127.0.0.1", 80, 99)
        send("127.0.0.1", "127.0.0.3", 80)
        send("127.0.0.1", "127.0.0.9", 81)
        send("127.0.0.1", "127.0.0.2", 80)
        assert delete_flows(ConntrackFilter(["127.0.0.4", "127.0.0.9"])) == 0
        assert delete_flows(ConntrackFilter()) == 0
        assert delete_flows(ConntrackFilter(["127.0.0.3"])) == 4
        assert tracked() == [("udp", "127.0.0.1", "127.0.0.2", "80")]

    inside(do)


def test_only_udp_flows_to_a_port_are_deleted(inside: Inside) -> None:
    """A TCP connection to the same port stays."""

    def do() -> None:
        with socket.create_server(("127.0.0.1", 53)), socket.create_connection(("127.0.0.1", 53)):
            send("127.0.0.1", "127.0.0.2", 53, 54)
            assert delete_flows(ConntrackFilter(udp_ports=[53])) == 1
            assert [(each[0], each[3]) for each in tracked()] == [("tcp", "53"), ("udp", "54")]

    inside(do)


def test_thousands_of_connections_are_deleted_despite_concurrent_closes(
    inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The dump has many parts, and the kernel refuses each second deletion of a connection."""
    deletions = ConntrackFilter.build_delete_requests
    monkeypatch.setattr(
        ConntrackFilter, "build_delete_requests", lambda *given: deletions(*given) * 2
    )

    def do() -> None:
        send("127.0.0.2", "127.0.0.1", *range(1_000, 4_000))
        send("127.0.0.4", "127.0.0.1", *range(1_000, 2_000))
        assert delete_flows(ConntrackFilter(["127.0.0.2"])) == 6_000
        assert [each[1] for each in tracked()] == ["127.0.0.4"] * 1_000

    inside(do)


def test_a_missing_kernel_module_is_named(inside: Inside, monkeypatch: pytest.MonkeyPatch) -> None:
    """It answers so without the module."""
    monkeypatch.setattr(firewall, "CT_DUMP_MESSAGE", 0x1FF)

    def do() -> None:
        with pytest.raises(Unavailable, match="nf_conntrack_netlink"):
            delete_flows(ConntrackFilter(["127.0.0.2"]))

    inside(do)
