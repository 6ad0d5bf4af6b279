"""A published port is nobody else's, and one that somebody has is left alone."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from dray.node.network.linux.port_claims import PortClaim, PortClaims
from tests.lab.ports import free_port

HOST = "127.0.0.1"


@pytest.fixture
def claims() -> Iterator[PortClaims]:
    """Give everything back after the test."""
    made = PortClaims()
    yield made
    made.close()


@pytest.fixture
def taken() -> Iterator[PortClaim]:
    """Listen on a port, as another program of the machine would."""
    with socket.create_server((HOST, 0)) as server:
        yield PortClaim("tcp", HOST, server.getsockname()[1])


def test_a_taken_port_is_refused(claims: PortClaims, taken: PortClaim) -> None:
    """The message names the port; on another address it may be free."""
    said = f"port {HOST}:{taken.port_number}/tcp is used by another program on the host"
    assert claims.claim_port(taken, "shop/web") == said
    assert claims.claim_port(PortClaim("tcp", "127.0.0.2", taken.port_number), "shop/web") == ""


def test_list_not_busy_omits_only_ports_held_by_other_programs(
    claims: PortClaims, taken: PortClaim
) -> None:
    """Not a free one, nor one that overlaps with a claim of dray. Probing claims nothing."""
    own = PortClaim("tcp", HOST, free_port())
    assert claims.claim_port(own, "shop/old") == ""
    overlapping, free = PortClaim("tcp", "", own.port_number), PortClaim("udp", HOST, free_port())
    assert claims.claim_port(overlapping, "shop/web")
    assert claims.claim_port(taken, "shop/web")
    assert (claims.take_refused(), claims.take_refused()) == ({taken, overlapping}, set())
    assert claims.list_not_busy([taken, overlapping, free]) == [overlapping, free]
    assert claims.get_owner(free) == ""


@pytest.mark.parametrize(
    ("protocol", "kind"), [("tcp", socket.SOCK_STREAM), ("udp", socket.SOCK_DGRAM)],
    ids=["tcp", "udp"],
)  # fmt: skip
def test_a_claimed_port_is_refused_to_other_services_and_programs_until_released(
    claims: PortClaims, protocol: str, kind: socket.SocketKind
) -> None:
    """Other programs and other services cannot have it until it is given back."""
    claim = PortClaim(protocol, HOST, free_port())
    assert claims.claim_port(claim, "shop/web") == ""
    assert claims.claim_port(claim, "shop/web") == ""
    refused = f"port {claim} is published by shop/web already"
    assert claims.claim_port(claim, "shop/api") == refused
    with socket.socket(socket.AF_INET, kind) as program:
        with pytest.raises(OSError, match="in use"):
            program.bind((HOST, claim.port_number))
        claims.release_all_except("shop/web", ())
        program.bind((HOST, claim.port_number))


def test_a_port_in_time_wait_can_be_claimed(claims: PortClaims) -> None:
    """A port whose last connections still time out can be claimed."""
    with socket.create_server((HOST, 0)) as server:
        port = server.getsockname()[1]
        with socket.create_connection((HOST, port)) as client:
            connection, _ = server.accept()
            connection.close()  # the side that closes first keeps the port for a minute
            assert client.recv(1) == b""
    assert claims.claim_port(PortClaim("tcp", HOST, port), "shop/web") == ""


def test_a_non_local_address_is_refused_by_name(claims: PortClaims) -> None:
    """It is named, so that the file's `host_ip` can be put right."""
    said = claims.claim_port(PortClaim("tcp", "192.0.2.1", 8080), "shop/web")
    assert said == "this node does not have the address 192.0.2.1"


def test_the_first_free_port_of_a_range_is_claimed(claims: PortClaims, taken: PortClaim) -> None:
    """Ports of programs and of other tasks are passed over; without a range any will do."""
    free = free_port()
    found = claims.claim_first_free_port("tcp", HOST, (taken.port_number, free), "shop/web")
    assert found == free
    assert claims.claim_first_free_port("tcp", HOST, (taken.port_number, free), "shop/web") is None
    assert claims.claim_first_free_port("udp", HOST, (), "shop/web") is not None


def test_a_port_is_taken_over_from_a_program_that_still_has_it(
    claims: PortClaims, taken: PortClaim
) -> None:
    """The owner keeps it from then on, and holds it against others once the program has ended."""
    assert claims.claim_port(taken, "shop/web", takes_over=True) == ""
    assert claims.claim_port(taken, "shop/web") == ""
    assert claims.get_owner(taken) == "shop/web"
    claims.release_all_except("shop/web", ())
    assert claims.claim_port(taken, "shop/web")


def test_a_port_that_was_taken_over_is_bound_when_it_is_free(claims: PortClaims) -> None:
    """So no other program gets it."""
    with socket.create_server((HOST, 0)) as server:
        claim = PortClaim("tcp", HOST, server.getsockname()[1])
        assert claims.claim_port(claim, "shop/web", takes_over=True) == ""
    claims.bind_freed_ports()
    with socket.socket() as program, pytest.raises(OSError, match="in use"):
        program.bind((HOST, claim.port_number))


@pytest.mark.parametrize("address", ["192.0.2.1", "2001:db8::1"])
def test_a_port_of_a_floating_address_is_claimed_while_another_node_has_it(claims, address):
    """So it responds as soon as the address arrives."""
    claim = PortClaim("tcp", address, 0)
    assert claims.claim_port(claim, "shop/web")
    claims.floating_addresses = {address}
    assert not claims.claim_port(claim, "shop/web")
