"""An address that has stopped leading to the cluster stays out of DNS records."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.scheduler.features.ingress.entry.core.public_addresses import (
    FAILURES_MAX,
    Probe,
    judge_addresses,
    list_address_symptoms,
    list_probes,
)
from dray.scheduler.state.core.entry import select_addresses
from dray.scheduler.store.core.dns_records import DnsZoneRecord
from dray.views import DnsName, EntryDecision, EntryNode
from tests.support.builders import a_node, a_snapshot

OLD, OTHER, NAME = "203.0.113.1", "203.0.113.2", "shop.example.com"
MANAGER = a_node(1, is_manager=True, labels={"public-address": OLD})
WORKER = a_node(2, labels={"public-address": OTHER})
NODES = (EntryNode(MANAGER.node_id, (OLD,)), EntryNode(WORKER.node_id, (OTHER,)))
PROBES = {OLD: Probe(True, "")}
CHECKED = EntryDecision(NODES, checked_addresses=(OLD,))
LOST = replace(CHECKED, lost_addresses=(OLD,))
ZONES = {"example.com": DnsZoneRecord("example.com", "hetzner", "", (DnsName(NAME),))}
SNAPSHOT = replace(a_snapshot(nodes=[MANAGER, WORKER]), dns_zones=ZONES)


@pytest.mark.parametrize(
    ("before", "failures", "after"),
    [
        (EntryDecision(NODES), {OLD: 0}, CHECKED),
        (EntryDecision(NODES), {OLD: 100}, EntryDecision(NODES)),
        (CHECKED, {OLD: FAILURES_MAX - 1}, CHECKED),
        (CHECKED, {OLD: FAILURES_MAX}, LOST),
        (replace(CHECKED, nodes=()), {OLD: 1}, replace(LOST, nodes=())),
        (CHECKED, {}, CHECKED),
        (LOST, {}, LOST),
        (LOST, {OLD: 0}, CHECKED),
    ],
    ids=[
        "reached", "behind a firewall", "a short failure", "a long failure", "its node is away",
        "a new leader trusts", "a new leader remembers", "it is back",
    ],
)  # fmt: skip
def test_only_an_address_that_was_reached_can_be_lost(before, failures, after):
    """A failed probe alone proves nothing."""
    assert judge_addresses(before, PROBES, failures) == after


def test_removing_the_label_forgets_the_check():
    """That is the way out after a change of the firewall."""
    assert judge_addresses(LOST, {}, {OLD: 100}) == EntryDecision(NODES)


def test_without_proxies_only_managers_are_probed_and_only_for_dns_records():
    """Nothing else responds with a proof."""
    assert list_probes(SNAPSHOT) == PROBES
    assert not list_probes(replace(SNAPSHOT, dns_zones={}))


@pytest.mark.parametrize(("nodes", "addresses"), [(NODES, (OTHER,)), (NODES[:1], None)])
def test_a_lost_address_is_reported_and_never_written(nodes, addresses):
    """Without another address nothing is written, so a correction at the provider stays."""
    snapshot = replace(SNAPSHOT, entry_decision=replace(LOST, nodes=nodes))
    assert select_addresses(snapshot, NAME) == addresses
    (symptom,) = list_address_symptoms(snapshot)
    assert OLD in symptom.problem.message
