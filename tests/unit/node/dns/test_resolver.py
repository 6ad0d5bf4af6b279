"""Every query is answered, refused or forwarded as the rules say."""

from __future__ import annotations

import random
from dataclasses import replace

import dns.flags
import dns.message
import dns.rcode
import pytest

from dray.node.dns.core.resolver import EncodedResponse, ForwardDecision, resolve
from dray.node.dns.core.wire import (
    TCP_BYTES_MAX,
    UDP_BYTES_MAX,
    UDP_BYTES_MIN,
    MalformedQuery,
    Query,
    max_udp_response_bytes,
    parse_query,
)
from dray.node.dns.core.zone import HOST_CLIENT, DnsClient
from tests.support.clusters.dns import World, an_asker, query_bytes, texts

SHOP = an_asker("shop")


def answered(
    data: bytes,
    world: World | None = None,
    size_bytes_max: int = TCP_BYTES_MAX,
    asker: DnsClient = SHOP,
) -> EncodedResponse | ForwardDecision:
    """Return what comes of a datagram from a client of shop."""
    world = world or World()
    world.zone.update(world.view())
    query = parse_query(data)
    assert isinstance(query, Query)
    return resolve(query, world.zone, asker, random.Random(1), size_bytes_max)


def read(answer: EncodedResponse | ForwardDecision) -> dns.message.Message:
    """Return the first variant as dnspython reads it."""
    assert isinstance(answer, EncodedResponse)
    return dns.message.from_wire(answer.variants[0])


@pytest.mark.parametrize(
    ("name", "rtype", "code"),
    [
        ("web.shop.dray.internal", "ANY", "REFUSED"),
        ("example.com", "ANY", "REFUSED"),
        ("dray.internal", "AXFR", "REFUSED"),
        ("web.shop.dray.internal", "MX", "NOERROR"),
        ("no.shop.dray.internal", "A", "NXDOMAIN"),
        ("localhost", "A", "NOERROR"),
        ("a.localhost", "MX", "NOERROR"),
        ("some.invalid", "A", "NXDOMAIN"),
    ],
)
def test_a_query_without_records_gets_the_matching_rcode(name: str, rtype: str, code: str) -> None:
    """Each query without records to send gets the code that says why."""
    world = World()
    world.web(1)
    answer = read(answered(query_bytes(name, rtype), world))
    assert dns.rcode.to_text(answer.rcode()) == code
    assert answer.flags & dns.flags.QR


def test_external_names_are_forwarded_unless_no_rd_or_the_client_has_own_servers() -> None:
    """Other names are forwarded; without leave to ask others (RD) they are refused.

    So they are to a container that has other servers: it asks those next.
    """
    assert isinstance(answered(query_bytes("example.com")), ForwardDecision)
    asker = replace(SHOP, has_servers=True)
    assert read(answered(query_bytes("example.com"), asker=asker)).rcode() == dns.rcode.REFUSED
    query = dns.message.make_query("example.com", "A", flags=0)
    assert read(answered(query.to_wire())).rcode() == dns.rcode.REFUSED


def test_negative_answers_carry_an_soa_with_a_short_ttl() -> None:
    """A name or type that is not there comes with the zone's SOA record, to be kept for 1 s."""
    for name in ("no.shop.dray.internal", "shop.dray.internal"):
        answer = read(answered(query_bytes(name)))
        (soa,) = answer.authority
        assert (str(soa.name), soa.ttl, soa[0].minimum) == ("dray.internal.", 1, 1)
        assert answer.flags & dns.flags.AA


def test_the_apex_has_a_soa() -> None:
    """The zone's own name answers its SOA record."""
    (record,) = texts(read(answered(query_bytes("dray.internal", "SOA"))))
    assert record.startswith("dray.internal. hostmaster.dray.internal. 1 ")


def test_a_response_keeps_the_letter_case_of_the_query() -> None:
    """The question comes back with the case of every letter, and the answer's name with it."""
    world = World()
    world.web(1)
    answer = read(answered(query_bytes("wEB.sHOp.dRAY.iNternal"), world))
    assert str(answer.question[0].name) == "wEB.sHOp.dRAY.iNternal."
    assert str(answer.answer[0].name) == "wEB.sHOp.dRAY.iNternal."
    assert answer.answer[0].ttl == 1


def test_localhost_resolves_to_loopback() -> None:
    """The loopback addresses never come from elsewhere."""
    assert list(texts(read(answered(query_bytes("localhost"))))) == ["127.0.0.1"]
    assert list(texts(read(answered(query_bytes("x.localhost", "AAAA"))))) == ["::1"]


def test_a_class_other_than_in_is_refused() -> None:
    """Only the class IN is served."""
    query = dns.message.make_query("version.bind", "TXT", "CH")
    assert read(answered(query.to_wire())).rcode() == dns.rcode.REFUSED


def test_edns_is_echoed_and_an_unknown_version_gets_badvers() -> None:
    """EDNS is answered with EDNS; a version that is not known with BADVERS."""
    world = World()
    world.web(1)
    answer = read(answered(query_bytes("web", payload=4096), world))
    assert (answer.edns, answer.payload) == (0, UDP_BYTES_MAX)
    query = dns.message.make_query("web", "A", use_edns=1)
    assert read(answered(query.to_wire(), world)).rcode() == dns.rcode.BADVERS
    query = dns.message.make_query("web", "A", want_dnssec=True)
    assert read(answered(query.to_wire(), world)).ednsflags & dns.flags.DO


@pytest.mark.parametrize(
    ("payload", "limit"),
    [(None, 512), (100, 512), (600, 600), (1_232, 1_232), (65_535, 1_232)],
)
def test_an_oversized_answer_is_truncated_and_flagged(payload: int | None, limit: int) -> None:
    """What does not fit is left out, which each variant says; every address is in one of them."""
    world = World()
    world.web(*range(1, 251))
    data = query_bytes("web.shop.dray.internal", payload=payload)
    query = parse_query(data)
    assert isinstance(query, Query)
    assert max_udp_response_bytes(query) == limit
    answer = answered(data, world, limit)
    assert isinstance(answer, EncodedResponse)
    seen: set[str] = set()
    for variant in answer.variants:
        message = dns.message.from_wire(variant)
        assert len(variant) <= limit
        assert message.flags & dns.flags.TC
        seen.update(texts(message))
    assert limit >= UDP_BYTES_MIN
    whole = read(answered(data, world))
    assert len(list(texts(whole))) == 250
    assert seen == set(texts(whole))
    assert not whole.flags & dns.flags.TC


def test_response_variants_put_each_address_first_once() -> None:
    """The variants of an answer hold the same addresses, each of them first once."""
    world = World()
    world.web(*range(1, 11))
    for payload in (None, 1_232):
        answer = answered(query_bytes("web", payload=payload), world)
        assert isinstance(answer, EncodedResponse)
        lists = [list(texts(dns.message.from_wire(variant))) for variant in answer.variants]
        assert sorted(found[0] for found in lists) == sorted(lists[0])
        assert all(sorted(found) == sorted(lists[0]) for found in lists)


def test_a_service_with_a_vip_resolves_only_to_it() -> None:
    """A service with an address of its own answers it alone, however many replicas it has."""
    world = World()
    world.web(*range(1, 11), vip="10.224.0.1")
    answer = answered(query_bytes("web"), world)
    assert isinstance(answer, EncodedResponse)
    assert len(answer.variants) == 1
    assert list(texts(read(answer))) == ["10.224.0.1"]


def test_node_answers_are_cached_briefly_and_queries_with_options_never() -> None:
    """Answers about nodes are kept for a second; those to queries with options not at all."""
    kept = answered(query_bytes("b.node.dray.internal"))
    assert isinstance(kept, EncodedResponse)
    assert (kept.is_short_lived, kept.is_cacheable) == (True, True)
    query = dns.message.make_query(
        "web.shop.dray.internal", "A", options=[dns.edns.CookieOption(b"c" * 8, b"")]
    )
    with_cookie = answered(query.to_wire())
    assert isinstance(with_cookie, EncodedResponse)
    assert not with_cookie.is_cacheable


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"", None),
        (b"\0" * 11, None),
        (query_bytes("web")[:2] + b"\x81" + query_bytes("web")[3:], None),
        (query_bytes("web")[:2] + b"\x29" + query_bytes("web")[3:], "NOTIMP"),
        (query_bytes("web")[:-1], "FORMERR"),
        (query_bytes("web") + b"\0", "FORMERR"),
        (query_bytes("web", payload=512)[:-1], "FORMERR"),
        (query_bytes("web")[:5] + b"\2" + query_bytes("web")[6:], "FORMERR"),
        (query_bytes("web")[:12] + b"\xc0\x0c\0\1\0\1", "FORMERR"),
        (query_bytes("web")[:12] + b"\x41" + b"a" * 0x41 + b"\0\0\1\0\1", "FORMERR"),
        (query_bytes("web")[:12] + b"\x3f" * 300 + b"\0\0\1\0\1", "FORMERR"),
    ],
    ids=[
        "nothing",
        "cut header",
        "an answer",
        "a notify",
        "cut question",
        "more bytes",
        "cut record",
        "two questions",
        "pointer",
        "long label",
        "long name",
    ],
)
def test_a_malformed_query_gets_an_error_code_or_no_response(data: bytes, code: str | None) -> None:
    """What is no query gets a code, or nothing when an answer could start a loop."""
    found = parse_query(data)
    assert isinstance(found, MalformedQuery)
    assert found.reason
    if code is None:
        assert found.error_response is None
    else:
        assert found.error_response is not None
        message = dns.message.from_wire(found.error_response)
        assert dns.rcode.to_text(message.rcode()) == code
        assert message.id == int.from_bytes(data[:2], "big")


def test_a_single_label_query_from_the_host_is_forwarded_upstream() -> None:
    """A name of one label from the machine itself goes upstream, whatever projects there are."""
    world = World()
    world.web(1)
    world.zone.update(world.view())
    query = parse_query(query_bytes("web"))
    assert isinstance(query, Query)
    found = resolve(query, world.zone, HOST_CLIENT, random.Random(1), TCP_BYTES_MAX)
    assert isinstance(found, ForwardDecision)
