"""The source address of a query decides what it is answered."""

from __future__ import annotations

from dataclasses import replace

import dns.message
import dns.rcode
import pytest

from dray.node.dns.core.rate_limit import ClientRateLimiter
from dray.node.dns.core.wire import TCP_BYTES_MAX
from dray.node.dns.core.zone import HOST_CLIENT, DnsClient
from dray.node.dns.nameserver import UNKNOWN_CLIENT
from tests.support.clusters.dns import (
    WEB,
    an_asker,
    query_bytes,
)
from tests.unit.node.dns.builders import a_server

SHOP6 = replace(an_asker("shop"), has_ipv6=True)


@pytest.mark.parametrize(
    ("client", "asker"),
    [
        ("10.192.0.1", SHOP6),
        ("fd00:d7a7::1", SHOP6),
        ("10.192.0.7", an_asker("told")),
        ("10.192.0.254", HOST_CLIENT),
        ("fd00:d7a7::fe", HOST_CLIENT),
        ("127.0.0.1", HOST_CLIENT),
        ("::1", HOST_CLIENT),
        ("10.192.0.77", UNKNOWN_CLIENT),
        ("10.192.2.1", None),
        ("192.0.2.7", None),
        ("fe80::1%eth0", None),
    ],
)
def test_clients_are_identified_by_source_address(client: str, asker: DnsClient | None) -> None:
    """Containers of this node, told or published, the machine, the unknown, and strangers."""
    server = a_server()
    server.set_clients({"10.192.0.7": an_asker("told")})
    assert server.identify_client(client) == asker


@pytest.mark.parametrize(
    ("client", "name", "code"),
    [
        ("10.192.0.1", "web", "NOERROR"),
        ("10.192.0.77", "web.shop.dray.internal", "SERVFAIL"),
        ("10.192.0.77", "localhost", "NOERROR"),
        ("192.0.2.7", "web.shop.dray.internal", "REFUSED"),
        ("192.0.2.7", "www.example.com", "REFUSED"),
    ],
)
def test_unknown_local_clients_get_servfail_and_outside_clients_get_refused(
    client: str, name: str, code: str
) -> None:
    """One of this node that is not known yet is to ask again; strangers get nothing at all."""
    found = a_server().resolve(query_bytes(name), client, TCP_BYTES_MAX)
    assert isinstance(found, bytes)
    assert dns.rcode.to_text(dns.message.from_wire(found).rcode()) == code


def test_client_info_from_the_agent_overrides_published_info() -> None:
    """What the agent says of a client holds over what the node publishes."""
    server = a_server()
    linked = DnsClient("shop", frozenset(("shop_default",)), (("front", WEB),))
    server.set_clients({"10.192.0.1": linked})
    assert server.identify_client("10.192.0.1") == linked
    server.set_clients({})
    assert server.identify_client("10.192.0.1") == SHOP6


def test_each_client_has_its_own_rate_limit() -> None:
    """A client that has used its burst up goes on at the rate; another one is not affected."""
    rates = ClientRateLimiter(rate_per_s=10.0, burst=5.0, clients_max=2)
    assert [rates.try_acquire("a", 0.0) for _ in range(7)] == [True] * 5 + [False] * 2
    assert rates.try_acquire("b", 0.0)
    assert rates.try_acquire("a", 0.1)
    assert not rates.try_acquire("a", 0.1)
    assert [rates.try_acquire("a", 100.0) for _ in range(7)].count(True) == 5


def test_the_rate_limiter_evicts_the_least_recent_client() -> None:
    """Of more clients than there is room for, the one that was unused longest starts again."""
    rates = ClientRateLimiter(rate_per_s=0.0, burst=1.0, clients_max=2)
    assert rates.try_acquire("a", 0.0)
    assert rates.try_acquire("b", 0.0)
    assert not rates.try_acquire("a", 0.0)
    assert rates.try_acquire("c", 0.0)
    assert not rates.try_acquire("a", 0.0)
    assert rates.try_acquire("b", 0.0)
