"""Only the right answer of an upstream is accepted, passed on as the client asked, and cached."""

from __future__ import annotations

import itertools

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest

from dray.node.dns.core.upstream import (
    SERVE_STALE_MAX_AGE_S,
    RejectionReason,
    UpstreamCache,
    UpstreamQuestion,
    UpstreamResponse,
    adapt_response,
    build_servfail_response,
    encode_upstream_query,
    to_upstream_question,
    validate_response,
)
from dray.node.dns.core.wire import Query, parse_query
from tests.support.clusters.dns import query_bytes, texts

IDENT = 99
ASKED = "www.example.com."
QUESTION = UpstreamQuestion(("www", "example", "com"), 1)


def a_query(name: str = ASKED, *, ident: int = 4711, payload: int | None = None) -> Query:
    """Return a client's query."""
    query = parse_query(query_bytes(name, ident=ident, payload=payload))
    assert isinstance(query, Query)
    return query


def a_response(*addresses: str, ttl_s: int = 60, name: str = ASKED) -> dns.message.Message:
    """Return the right answer to `QUESTION`, to be spoilt by a test."""
    query = dns.message.make_query(name, "A", id=IDENT)
    response = dns.message.make_response(query, recursion_available=True)
    if addresses:
        response.answer.append(dns.rrset.from_text(name, ttl_s, "IN", "A", *addresses))
    return response


def taken(response: dns.message.Message) -> UpstreamResponse:
    """Return the answer in the form that is kept."""
    kept = validate_response(QUESTION, IDENT, response.to_wire(), "192.0.2.53")
    assert isinstance(kept, UpstreamResponse), kept
    return kept


def test_the_upstream_query_keeps_the_clients_question_and_flags() -> None:
    """What is asked upstream is the client's question, with EDNS and its marks as the client's."""
    query = dns.message.from_wire(encode_upstream_query(to_upstream_question(a_query()), 7))
    assert (query.id, query.edns, query.question[0].name.to_text()) == (7, -1, ASKED)
    assert query.flags & dns.flags.RD
    wanted = dns.message.make_query(ASKED, "AAAA", want_dnssec=True, payload=4_096)
    wanted.flags |= dns.flags.CD
    parsed = parse_query(wanted.to_wire())
    assert isinstance(parsed, Query)
    query = dns.message.from_wire(encode_upstream_query(to_upstream_question(parsed), 7))
    assert (query.edns, query.payload) == (0, 1_232)
    assert query.ednsflags & dns.flags.DO
    assert query.flags & dns.flags.CD


def test_a_relayed_answer_has_the_clients_id_case_and_remaining_ttl() -> None:
    """It is told with the client's id, case, EDNS and the time that is left."""
    kept = taken(a_response("192.0.2.1", "192.0.2.2"))
    assert (kept.ttl_s, kept.code, kept.is_failure) == (60, 0, False)
    told = dns.message.from_wire(adapt_response(kept, a_query("wWw.eXample.COM."), 7, 512))
    assert told.id == 4711
    assert told.question[0].name.to_text() == "wWw.eXample.COM."
    assert sorted(texts(told)) == ["192.0.2.1", "192.0.2.2"]
    assert (told.answer[0].ttl, told.edns) == (7, -1)
    with_edns = dns.message.from_wire(adapt_response(kept, a_query(payload=4_096), 7, 1_232))
    assert with_edns.edns == 0


@pytest.mark.parametrize(("payload", "size", "fit"), [(None, 512, 29), (800, 800, 47)])
def test_an_oversized_upstream_answer_is_truncated_to_whole_records(
    payload: int | None, size: int, fit: int
) -> None:
    """What fits is sent, whole records that take turns, and the answer says that it is cut."""
    addresses = {f"192.0.2.{n}" for n in range(1, 61)}
    kept = taken(a_response(*addresses))
    seen: set[str] = set()
    for turn in range(8):
        answer = adapt_response(kept, a_query(payload=payload), 7, size, turn)
        told = dns.message.from_wire(answer)
        assert len(answer) <= size
        assert told.flags & dns.flags.TC
        assert (len(list(texts(told))), told.answer[0].ttl) == (fit, 7)
        seen.update(texts(told))
    assert seen == addresses
    whole = dns.message.from_wire(adapt_response(kept, a_query(), 7, 65_535))
    assert set(texts(whole)) == addresses
    assert not whole.flags & dns.flags.TC


def test_a_truncated_answer_keeps_its_cnames_first() -> None:
    """The aliases that lead to the addresses come first in every part of an answer."""
    response = a_response()
    names = (ASKED, "www.example.com.cdn.example.", "a7.edge.example.")
    for name, target in itertools.pairwise(names):
        response.answer.append(dns.rrset.from_text(name, 60, "IN", "CNAME", target))
    addresses = [f"192.0.2.{n}" for n in range(1, 61)]
    response.answer.append(dns.rrset.from_text(names[-1], 60, "IN", "A", *addresses))
    kept = taken(response)
    for turn in range(3):
        answer = adapt_response(kept, a_query("WWW.example.com."), 7, 512, turn)
        told = dns.message.from_wire(answer)
        assert told.flags & dns.flags.TC
        assert [each.name.to_text().lower() for each in told.answer] == list(names)
        assert len(told.answer[-1]) == 25


def test_dropping_only_additional_records_sets_no_truncation_flag() -> None:
    """An answer that is whole without the records beside it is not said to be cut (RFC 2181, 9)."""
    response = a_response("192.0.2.1")
    servers = [f"ns{n}.a-long-name-of-a-provider.example." for n in range(20)]
    response.authority.append(dns.rrset.from_text("example.com.", 60, "IN", "NS", *servers))
    told = dns.message.from_wire(adapt_response(taken(response), a_query(), 7, 512))
    assert list(texts(told)) == ["192.0.2.1"]
    assert not told.flags & dns.flags.TC


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\0" * 12,
        a_response("192.0.2.1").to_wire()[:-1],
        a_response("192.0.2.1", name="www.example.net.").to_wire(),
        b"\0\0" + a_response("192.0.2.1").to_wire()[2:],
        dns.message.make_query(ASKED, "A", id=IDENT).to_wire(),
        a_response("192.0.2.1").to_wire() + b"\0",
    ],
    ids=["nothing", "a header", "cut", "another name", "another id", "a query", "more"],
)
def test_an_invalid_or_mismatched_response_is_rejected(data: bytes) -> None:
    """Anything but a whole answer to this very question is passed over."""
    assert (
        validate_response(QUESTION, IDENT, data, "192.0.2.53")
        is RejectionReason.INVALID_OR_MISMATCHED
    )


def test_a_response_of_another_type_is_rejected() -> None:
    """The type must agree as well."""
    other = UpstreamQuestion(QUESTION.labels, 28)
    found = validate_response(other, IDENT, a_response("192.0.2.1").to_wire(), "192.0.2.53")
    assert found is RejectionReason.INVALID_OR_MISMATCHED


def test_a_truncated_upstream_response_is_rejected_as_truncated() -> None:
    """A truncated answer is to be asked for again."""
    response = a_response()
    response.flags |= dns.flags.TC
    found = validate_response(QUESTION, IDENT, response.to_wire(), "192.0.2.53")
    assert found is RejectionReason.TRUNCATED


def test_a_negative_answer_is_cached_for_its_soa_ttl() -> None:
    """A no holds as long as its SOA record says, within a bound; a failure for a second."""
    response = a_response()
    response.set_rcode(dns.rcode.NXDOMAIN)
    assert taken(response).ttl_s == 1
    soa = dns.rrset.from_text("example.com.", 3_600, "IN", "SOA", "a. b. 1 2 3 4 20")
    response.authority.append(soa)
    assert taken(response).ttl_s == 20
    response.set_rcode(dns.rcode.SERVFAIL)
    assert (taken(response).ttl_s, taken(response).is_failure) == (1, True)


@pytest.mark.parametrize(("given", "kept"), [(0, 1), (1, 1), (60, 60), (86_400, 300)])
def test_a_positive_answer_is_cached_for_its_shortest_ttl(given: int, kept: int) -> None:
    """An answer holds as long as its shortest record, within bounds."""
    assert taken(a_response("192.0.2.1", ttl_s=given)).ttl_s == kept


def test_no_upstream_response_gives_servfail() -> None:
    """Without any answer the client is told SERVFAIL, with its question."""
    told = dns.message.from_wire(build_servfail_response(a_query(payload=1_232), 1_232))
    assert told.rcode() == dns.rcode.SERVFAIL
    assert told.question[0].name.to_text() == ASKED


def test_an_answer_is_cached_until_expiry_and_then_kept_as_stale() -> None:
    """An answer is known until its time is over, and for a while as what it was."""
    answers = UpstreamCache()
    kept = taken(a_response("192.0.2.1", ttl_s=60))
    answers.put(QUESTION, kept, 0.0)
    assert answers.get(QUESTION, 0.0) == (kept, 60)
    assert answers.get(QUESTION, 59.5) == (kept, 1)
    assert answers.get(QUESTION, 60.0) is None
    assert answers.get_stale(QUESTION, 60.0) == kept
    assert answers.get_stale(QUESTION, 60.0 + SERVE_STALE_MAX_AGE_S) is None


def test_a_failure_does_not_displace_an_answer() -> None:
    """While an old answer may still serve, a failure is not kept in its place."""
    response = a_response()
    response.set_rcode(dns.rcode.SERVFAIL)
    failed = taken(response)
    answers = UpstreamCache()
    answers.put(QUESTION, failed, 0.0)
    assert answers.get(QUESTION, 0.5) == (failed, 1)
    assert answers.get_stale(QUESTION, 0.5) is None
    kept = taken(a_response("192.0.2.1"))
    answers.put(QUESTION, kept, 1.0)
    answers.put(QUESTION, failed, 100.0)
    assert answers.get_stale(QUESTION, 100.0) == kept


def test_a_full_cache_evicts_the_least_recently_used_answer() -> None:
    """Beyond the bounds the answer that was unused for longest goes."""
    kept = taken(a_response("192.0.2.1"))
    questions = [UpstreamQuestion((f"n{number}",), 1) for number in range(4)]
    answers = UpstreamCache(kept_max=3)
    for question in questions[:3]:
        answers.put(question, kept, 0.0)
    assert answers.get(questions[0], 0.0) is not None
    answers.put(questions[3], kept, 0.0)
    assert answers.get(questions[1], 0.0) is None
    assert answers.get(questions[0], 0.0) is not None
    small = UpstreamCache(bytes_max=2 * len(kept.data))
    for question in questions:
        small.put(question, kept, 0.0)
    assert len(small) == 2
    small.clear()
    assert len(small) == 0
