"""The stop gate and the entry decision together: a proxy stops only after visitors have left."""

from dataclasses import replace

import pytest

from dray.model import (
    Availability,
    PublishedPort,
    PublishMode,
    ServiceMode,
    ServiceModeKind,
)
from dray.scheduler.features.ingress.entry.core.candidates import Serving, assess_nodes
from dray.scheduler.features.ingress.entry.core.decision import EntryPlanner
from dray.scheduler.planning.reconcile import TaskIndex
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.views import EntryDecision
from tests.support.builders import a_service
from tests.unit.scheduler.planning.round.faulty_rounds import FaultyRounds

PORTS = (PublishedPort(80, 80, mode=PublishMode.HOST),)
SINGLE = replace(a_service(), ports=PORTS)
GLOBAL = replace(SINGLE, mode=ServiceMode(ServiceModeKind.GLOBAL, replicas=0))


class Site(FaultyRounds):
    """A project's own proxy; `wait` is what the provider has yet to confirm."""

    def __init__(self, spec, nodes=2):
        super().__init__(spec, nodes)
        self.planner, self.wait = EntryPlanner(), "unconfirmed"
        self.advance(1)

    def assess(self):
        """Plan a round, and assess the nodes."""
        planned, index = self.run(1), TaskIndex()
        index.update(self.snapshot)
        leader = LeaderState(planned.observed, pending_reasons=planned.wait_by_slot)
        return assess_nodes(ClusterState(self.snapshot, index, leader))

    def advance(self, seconds):
        """Plan and decide once a second."""
        for _ in range(seconds):
            self.now_s += 1
            nodes, stored = self.assess(), self.snapshot.entry_decision or EntryDecision()
            if not stored.is_last_resort:
                visited = (*stored.nodes, *stored.leaving)
                assert all(nodes[node.node_id].serving is Serving.YES for node in visited)
            made = self.planner.decide(stored, nodes, (), self.now_s)
            made = self.planner.release(made, nodes, lambda _: self.wait, 2, self.now_s)
            self.snapshot = replace(self.snapshot, entry_decision=made)

    def drain_holder(self):
        """Drain the first entry node."""
        key, nodes = self.snapshot.entry_decision.nodes[0].node_id, dict(self.snapshot.nodes)
        nodes[key] = replace(nodes[key], availability=Availability.DRAIN)
        self.snapshot = replace(self.snapshot, nodes=nodes)


@pytest.mark.parametrize("spec", [GLOBAL, SINGLE], ids=["global", "single"])
def test_a_drain_stops_a_proxy_only_after_visitors_have_left(spec):
    """A single proxy first gets a successor, whose node then takes the visitors."""
    site = Site(spec)
    site.drain_holder()
    site.advance(15)
    assert site.kept() == sorted(site.first)
    site.wait = ""
    site.advance(5)
    assert len(site.kept()) == len(site.first) - 1


def test_an_update_of_the_proxies_withdraws_one_node_at_a_time():
    """`advance` checks that no visitor is sent to a node without a proxy."""
    site = Site(GLOBAL)
    site.update(replace(GLOBAL, task=a_service(image="web:2").task))
    site.confirm_images(2)
    site.advance(10)
    assert len(site.kept()) == 2
    site.wait = ""
    for _ in range(30):
        site.advance(1)
        assert not site.snapshot.entry_decision.is_last_resort
    assert site.kept() == []


def test_the_drain_of_the_only_node_does_not_wait():
    """Nothing could take its visitors, and a reboot of one server must still finish."""
    site = Site(GLOBAL, nodes=1)
    site.drain_holder()
    site.advance(3)
    assert site.kept() == []
    assert len(site.snapshot.entry_decision.nodes) == 1
