"""Which DNS names dray accepts, which records it writes, and how long old ones may be cached."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.errors import InvalidRequest, ResourceExhausted
from dray.model import IngressRoute, ServiceExtensions
from dray.scheduler.features.ingress.dns.core.jobs import Job, Outcome
from dray.scheduler.features.ingress.dns.core.record_sets import RecordSet, plan_addresses
from dray.scheduler.features.ingress.dns.core.tracking import NameTracker
from dray.scheduler.features.ingress.dns.core.zones import merge_zone, normalize_name
from dray.scheduler.state.core.entry import select_addresses
from dray.scheduler.store.core.dns_records import DnsZoneRecord
from dray.scheduler.store.core.sealing import NO_SEALER
from dray.views import DnsName, DnsNameStatus, EntryDecision, EntryNode, ProjectEntry
from tests.support.builders import a_record, a_service, a_snapshot

NAME, ONE, TWO, SIX = "shop.example.com", "192.0.2.1", "192.0.2.2", "2001:db8::1"
STORED = DnsZoneRecord("example.com", "cloudflare", "", (DnsName(NAME),), b"stored-token")


def build_sets(**values):
    """Return record sets with a TTL of 120 s."""
    return {kind: RecordSet(frozenset(text.split()), 120) for kind, text in values.items()}


@pytest.mark.parametrize(
    ("current", "addresses", "changes", "has_problem"),
    [
        ({"A": ONE}, [ONE], {}, False),
        ({"A": ONE}, [TWO, SIX], {"A": TWO, "AAAA": SIX}, False),
        ({"AAAA": SIX}, [ONE], {"A": ONE, "AAAA": ""}, False),
        ({"A": ONE}, [SIX], {"AAAA": SIX}, True),
        ({"A": ONE}, [], {}, True),
        ({"A": ONE}, ["10.0.0.2"], {}, True),
        ({"A": ONE}, [TWO, "10.0.0.2", "fd00::2"], {"A": TWO}, False),
        ({"A": "10.0.0.1"}, ["10.0.0.2"], {"A": "10.0.0.2"}, False),
    ],
)
def test_a_name_is_never_emptied_or_made_private(current, addresses, changes, has_problem):
    """Its TTL stays, and additions come first."""
    plan = plan_addresses(build_sets(**current), addresses, 0)
    assert list(plan.changes.items()) == list(build_sets(**changes).items())
    assert bool(plan.problem) == has_problem


@pytest.mark.parametrize(
    "changes",
    [
        {"names": (DnsName("badexample.com"),)},
        {"names": (DnsName(NAME, 59),)},
        {"names": (DnsName(NAME, is_certificate_only=True),)},
        {"names": tuple(DnsName(f"n{number}.example.com") for number in range(100))},
        {"server": "https://other.invalid"},
        {"server": "http://other.invalid", "credentials": b"given-token"},
        {"provider": "hetzner"},
        {"provider": "route53", "credentials": b"given-token"},
        {"credentials": b"given-token\nHost: x"},
    ],
)
def test_bad_settings_are_refused_without_repeating_credentials(changes):
    """Stored credentials go to no other server."""
    snapshot = SimpleNamespace(dns_zones={STORED.zone: STORED})
    given = DnsZoneRecord(STORED.zone, names=STORED.names)
    assert merge_zone(snapshot, given, NO_SEALER) == STORED
    with pytest.raises((InvalidRequest, ResourceExhausted)) as refusal:
        merge_zone(snapshot, replace(given, **changes), NO_SEALER)
    assert "-token" not in str(refusal.value)


@pytest.mark.parametrize("text", ["", "a/../b.com", "a.*.com", "a.com\n", "ü.com", "a." * 200])
def test_only_host_names_and_wildcards_are_accepted(text):
    """They become parts of URLs."""
    with pytest.raises(InvalidRequest):
        normalize_name(text)


def test_an_address_counts_until_its_removal_is_confirmed_and_every_ttl_has_passed():
    """That includes a TTL which was lowered earlier, and an address that a failed job may add."""
    tracker, both, second = NameTracker(DnsNameStatus(NAME), 5, 0), [ONE, TWO], Job(NAME, [TWO])
    tracker.finish(Job(NAME, both), 1, Outcome([ONE], 900, both, 60), 0)
    tracker.begin(failed := Job(NAME, [SIX]))
    tracker.finish(failed, 1, Outcome(error="refused"), 10)
    assert f"dray ingress dns rm {NAME}" in tracker.describe_wait([ONE], 9_999)
    assert tracker.get_due_s(second, 1) < 10 < tracker.get_due_s(failed, 1)
    tracker.finish(second, 1, Outcome(both, 60, [TWO], 60), 20)
    assert [bool(tracker.describe_wait([SIX], now_s)) for now_s in (84, 85)] == [True, False]
    assert [bool(tracker.describe_wait([ONE], now_s)) for now_s in (904, 905)] == [True, False]
    assert "15 min" in tracker.describe_wait([ONE], 20)
    next_leader = NameTracker(tracker.status, 5, 100)
    assert [bool(next_leader.describe_wait([SIX], now_s)) for now_s in (164, 165)] == [True, False]
    assert next_leader.describe_wait([TWO], 9_999)


@pytest.mark.parametrize(
    ("own", "other", "expected"),
    [
        ((ONE,), (TWO,), (ONE,)),
        (("10.0.0.1",), (TWO,), (TWO,)),
        (("10.0.0.1",), ("10.0.0.2",), ("10.0.0.1",)),
        (("10.0.0.1", SIX), (TWO,), (TWO, SIX)),
        ((ONE,), (TWO, SIX), (ONE, SIX)),
    ],
)
def test_a_name_prefers_its_projects_node_for_each_kind_of_address(own, other, expected):
    """Other nodes supply the public addresses that it lacks."""
    spec = a_service(dray=ServiceExtensions(ingress=(IngressRoute(NAME, 80),)))
    nodes = (EntryNode("other", other), EntryNode("own", own))
    decision = EntryDecision(nodes, projects=(ProjectEntry("shop", ("own",)),))
    snapshot = replace(a_snapshot([a_record(spec)]), entry_decision=decision)
    assert select_addresses(snapshot, NAME) == expected
    before_handover = replace(snapshot, entry_decision=EntryDecision(nodes))
    assert select_addresses(before_handover, NAME) is None
