"""Names, queries and answers hold whatever they are made of. dnspython is the judge."""

from __future__ import annotations

import itertools
import random

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rdatatype
import dns.rrset
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dray.model import Endpoint, Health, MemberState, ServiceKey
from dray.node.dns.core.cache import ResponseCache
from dray.node.dns.core.feed import DeltaEncoder, extract_zone_members
from dray.node.dns.core.resolver import EncodedResponse, ForwardDecision, resolve
from dray.node.dns.core.upstream import (
    RejectionReason,
    UpstreamQuestion,
    adapt_response,
    encode_upstream_query,
    to_upstream_question,
    validate_response,
)
from dray.node.dns.core.wire import (
    UDP_BYTES_MIN,
    MalformedQuery,
    Query,
    find_ttl_offsets,
    max_udp_response_bytes,
    parse_query,
)
from dray.node.dns.core.zone import HOST_CLIENT, DnsClient, Zone
from tests.support.clusters.dns import World, an_asker, an_endpoint, query_bytes, texts

LABELS = st.binary(min_size=1, max_size=20)
NAMES = st.lists(LABELS, max_size=8).map(lambda labels: dns.name.Name([*labels, b""]))
TYPES = st.sampled_from(["A", "AAAA", "SRV", "PTR", "SOA", "TXT", "HTTPS"])

SERVICES = [ServiceKey("shop", "web"), ServiceKey("shop", "db"), ServiceKey("blog", "web")]
ASKERS = [an_asker("shop"), an_asker("blog"), an_asker("blog", "edge"), HOST_CLIENT]
NETWORKS = [("shop_default",), ("blog_default",), ("edge", "shop_default"), ("edge",)]
HEALTHS = [Health.HEALTHY, Health.UNHEALTHY, Health.STARTING]
ASKED = [
    query_bytes(name, rtype)
    for name in (
        "web.shop.dray.internal",
        "web",
        "db",
        "web.blog",
        "tasks.web.shop.dray.internal",
        "1.web.shop.dray.internal",
        "2.db",
        "www",
        "www.shop.dray.internal",
        "shop_web",
        "shop-web-1",
        "web-2",
        "box1",
        "web.edge",
        "box2.edge",
        "tasks.blog_web",
        "_http._tcp.web",
        "no.shop.dray.internal",
        "1.0.192.10.in-addr.arpa",
        "1.0.224.10.in-addr.arpa",
        "shop.dray.internal",
    )
    for rtype in ("SRV" if name.startswith("_") else "PTR" if name.endswith("arpa") else "A",)
]


@given(NAMES, TYPES, st.integers(0, 65_535), st.none() | st.integers(0, 65_535), st.booleans())
def test_queries_are_read_as_dnspython_writes_them(
    name: dns.name.Name, rtype: str, ident: int, payload: int | None, is_dnssec: bool
) -> None:
    """Every query that dnspython writes is read back with all that matters in it."""
    wanted = dns.message.make_query(name, rtype, id=ident)
    if payload is not None:
        wanted.use_edns(0, dns.flags.DO if is_dnssec else 0, payload)
    data = wanted.to_wire()
    query = parse_query(data)
    assert isinstance(query, Query)
    assert query.message_id == ident
    assert query.is_recursion_desired
    assert [label.encode("latin-1") for label in query.labels] == [
        label.lower() for label in name.labels[:-1]
    ]
    assert query.rtype == dns.rdatatype.from_text(rtype)
    assert (query.edns is None) is (payload is None)
    if query.edns is not None:
        assert (query.edns.udp_payload_bytes, query.edns.is_dnssec_ok) == (payload, is_dnssec)


@given(st.binary(max_size=80), st.booleans())
def test_any_bytes_parse_as_a_query_or_as_malformed(tail: bytes, has_header: bool) -> None:
    """Whatever arrives, it is a query or malformed; what is malformed is answered by a header."""
    data = (b"\x12\x34\x01\0\0\1\0\0\0\0\0\0" + tail) if has_header else tail
    found = parse_query(data)
    if isinstance(found, Query):
        message = dns.message.from_wire(data, ignore_trailing=True, continue_on_error=True)
        assert message.question[0].rdtype == found.rtype
    elif found.error_response is not None:
        assert found.error_response[:2] == data[:2]
        assert dns.message.from_wire(found.error_response).flags & dns.flags.QR


@given(st.binary(max_size=100))
def test_ttl_scanning_never_reads_past_the_end(data: bytes) -> None:
    """Where the TTLs are is found without reading beyond the end, whatever the bytes."""
    found = find_ttl_offsets(data)
    assert found is None or all(12 <= at <= len(data) - 4 for at in found)


@st.composite
def responses(draw: st.DrawFn) -> tuple[UpstreamQuestion, bytes]:
    """Give a question and something like an answer to it, perhaps with bytes changed."""
    name = draw(NAMES)
    rtype = draw(st.sampled_from(["A", "TXT", "MX"]))
    query = dns.message.make_query(name, rtype, id=7)
    message = dns.message.make_response(query, recursion_available=True)
    datas = {"A": "192.0.2.1", "TXT": '"text"', "MX": "10 mail.example."}
    for _ in range(draw(st.integers(0, 3))):
        kind = draw(st.sampled_from(sorted(datas)))
        owner = draw(st.sampled_from([name, dns.name.from_text("x.example.")]))
        section = draw(st.sampled_from([message.answer, message.authority, message.additional]))
        section.append(dns.rrset.from_text(owner, draw(st.integers(0, 9)), "IN", kind, datas[kind]))
    data = bytearray(message.to_wire())
    for _ in range(draw(st.integers(0, 4))):
        data[draw(st.integers(0, len(data) - 1))] = draw(st.integers(0, 255))
    parsed = parse_query(query.to_wire())
    assert isinstance(parsed, Query)
    return to_upstream_question(parsed), bytes(data)


@given(responses(), st.none() | st.integers(0, 65_535))
def test_any_upstream_response_is_rejected_or_relayed_well_formed(
    given: tuple[UpstreamQuestion, bytes], payload: int | None
) -> None:
    """Whatever an upstream sends, it is passed over or told on as a message that fits the query."""
    question, data = given
    kept = validate_response(question, 7, data, "192.0.2.53")
    if isinstance(kept, RejectionReason):
        return
    wanted = dns.message.from_wire(encode_upstream_query(question, 4711))
    if payload is not None:
        wanted.use_edns(0, 0, payload)
    query = parse_query(wanted.to_wire())
    assert isinstance(query, Query)
    told = adapt_response(kept, query, 5, max_udp_response_bytes(query))
    assert len(told) <= max_udp_response_bytes(query)
    message = dns.message.from_wire(told)
    assert wanted.is_response(message)
    assert all(rrset.ttl <= 5 for rrset in (*message.answer, *message.authority))


@st.composite
def endpoints(draw: st.DrawFn, service: ServiceKey) -> list[Endpoint]:
    """Give endpoints of a service on one node; addresses follow from slot and service."""
    slots = draw(st.lists(st.integers(1, 4), max_size=3, unique=True))
    networks = draw(st.sampled_from(NETWORKS))
    aliases = ((networks[0], "www"),) if draw(st.booleans()) else ()
    aliases += tuple(
        ("", name) for name in draw(st.lists(st.sampled_from(["!", "box#", "db"]), max_size=2))
    )
    return [
        an_endpoint(
            slot,
            f"10.192.{SERVICES.index(service)}.{slot}",
            service=service,
            networks=networks,
            aliases=aliases,
            health=draw(st.sampled_from(HEALTHS)),
            draining=draw(st.booleans()),
            task=draw(st.integers(1, 9)),
        )
        for slot in slots
    ]


@st.composite
def changes(draw: st.DrawFn) -> list[tuple[object, ...]]:
    """Give steps that each change the cluster: a publication, a withdrawal, a member."""
    found: list[tuple[object, ...]] = []
    for _ in range(draw(st.integers(1, 6))):
        service = draw(st.sampled_from(SERVICES))
        node = draw(st.sampled_from("abc"))
        kind = draw(st.sampled_from(["publish", "publish", "withdraw", "member"]))
        vip = draw(st.sampled_from(["", "10.224.0.1"]))
        state = draw(st.sampled_from([s for s in MemberState if s is not MemberState.STALLED]))
        found.append((kind, node, service, draw(endpoints(service)), vip, state))
    return found


def carry_out(world: World, change: tuple[object, ...]) -> None:
    """Make one change."""
    kind, node, service, published, vip, state = change
    assert isinstance(node, str)
    assert isinstance(service, ServiceKey)
    assert isinstance(published, list)
    assert isinstance(vip, str)
    assert isinstance(state, MemberState)
    if kind == "publish":
        world.publish(node, service, *published, vip=vip)
    elif kind == "withdraw":
        world.withdraw(node, service)
    else:
        world.set_member(node, state)


def answer_of(zone: Zone, data: bytes, asker: DnsClient) -> EncodedResponse | ForwardDecision:
    """Return what a zone answers to a query over UDP."""
    query = parse_query(data)
    assert isinstance(query, Query)
    return resolve(query, zone, asker, random.Random(1), max_udp_response_bytes(query))


@pytest.mark.slow
@settings(max_examples=15)
@given(changes())
def test_cached_answers_are_never_stale(steps: list[tuple[object, ...]]) -> None:
    """After every change an answer that is still kept is what a zone that is recreated gives."""
    world = World()
    cache = ResponseCache()
    world.zone.update(world.view())
    for step in steps:
        for asker, data in itertools.product(ASKERS, ASKED):
            if data[2:] not in cache.get_response_table(asker):
                answer = answer_of(world.zone, data, asker)
                if isinstance(answer, EncodedResponse):
                    cache.put(asker, data[2:], answer)
        carry_out(world, step)
        cache.invalidate_zone_keys(world.zone.update(world.view()).zone_keys)
        clean = World().zone
        clean.update(world.view())
        for asker in ASKERS:
            for kept, variants in cache.get_response_table(asker).items():
                now = answer_of(clean, b"\0\0" + kept, asker)
                assert isinstance(now, EncodedResponse), (asker, kept)
                told = dns.message.from_wire(b"\0\0" + next(variants))
                wanted = dns.message.from_wire(b"\0\0" + now.variants[0][2:])
                assert told.rcode() == wanted.rcode(), (asker, kept)
                assert sorted(texts(told)) == sorted(texts(wanted)), (asker, kept)
                assert told.authority == wanted.authority


@settings(max_examples=15)
@given(changes())
def test_a_zone_fed_with_deltas_answers_like_one_built_from_the_full_view(
    steps: list[tuple[object, ...]],
) -> None:
    """Told of each change, the server's process answers as if it had the view itself."""
    world = World()
    sent = DeltaEncoder()
    far = World().zone
    view = world.view()
    world.zone.update(view)
    for step in steps:
        carry_out(world, step)
        newer = world.view()
        changed = newer.changed_since(view.sequence)
        assert changed is not None
        far.set_members(extract_zone_members(newer))
        for service in sorted(changed):
            far.apply_update(sent.encode_update(newer, service))
        world.zone.update(newer)
        view = newer
        asked = [*ASKED, query_bytes("b.node.dray.internal")]
        for asker, data in itertools.product(ASKERS, asked):
            assert answer_of(far, data, asker) == answer_of(world.zone, data, asker)
    assert far.local_clients() == world.zone.local_clients()


@pytest.mark.slow
@given(changes(), NAMES, TYPES, st.sampled_from(ASKERS), st.none() | st.integers(0, 65_535))
def test_every_answer_is_well_formed(
    steps: list[tuple[object, ...]],
    name: dns.name.Name,
    rtype: str,
    asker: DnsClient,
    payload: int | None,
) -> None:
    """Whatever the cluster and the query, dnspython reads the answer, and it fits the question."""
    world = World()
    for step in steps:
        carry_out(world, step)
    world.zone.update(world.view())
    try:
        inside = name.relativize(dns.name.root).concatenate(
            dns.name.from_text("shop.dray.internal")
        )
    except dns.name.NameTooLong:
        return
    for each in (name, inside):
        wanted = dns.message.make_query(each, rtype)
        if payload is not None:
            wanted.use_edns(0, 0, payload)
        query = parse_query(wanted.to_wire())
        assert not isinstance(query, MalformedQuery)
        answer = resolve(query, world.zone, asker, random.Random(1), max_udp_response_bytes(query))
        if isinstance(answer, EncodedResponse):
            for variant in answer.variants:
                assert len(variant) <= max(UDP_BYTES_MIN, max_udp_response_bytes(query))
                message = dns.message.from_wire(variant)
                assert message.question == wanted.question
                assert wanted.is_response(message)
