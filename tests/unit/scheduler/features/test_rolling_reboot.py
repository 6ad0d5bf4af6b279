"""A rolling reboot takes one node at a time, keeps quorum, and stops at what does not return."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.upgrades import UpgradeReport
from dray.errors import FailedPrecondition
from dray.model import Availability, ServiceKey
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.reboots.core import machine
from dray.scheduler.features.upgrades.core.facts import ClusterFacts, EtcdFacts, NodeFacts
from dray.views import CheckDrainResponse, RebootPhase, Risk
from tests.support.builders import an_id

OUTAGE = Risk("b", "outage", "volume", "shop/db is down", project="shop", services=("db",))


class Hosts:
    """The managers a (the leader), b and c, and the worker w; a host returns when `boot` says."""

    def __init__(self, outages=()):
        self.boot_ids = dict.fromkeys("abcw", "first")
        self.drained, self.ordered = set(), []
        self.drain, self.unserved = CheckDrainResponse(is_drained=True), ()
        self.generation, self.rebalancings = 1, 0
        call = WriteContext(an_id(1), 0.0)
        self.reboot = machine.start_reboot(self.facts.cluster.nodes, outages, self.facts, 0, call)

    @property
    def facts(self):
        """What the leader sees."""
        nodes = tuple(
            NodeFacts(
                name,
                name,
                name != "w",
                name == "a",
                report=UpgradeReport() if name in self.boot_ids else None,
            )
            for name in "abcw"
        )
        etcd = tuple(EtcdFacts(name, is_healthy=name in self.boot_ids) for name in "abc")
        cluster = ClusterFacts(nodes, etcd, True, ("1",) * 3, "1", self.generation)
        return machine.RebootFacts(
            cluster, self.boot_ids, frozenset(self.drained), self.drain, {}, self.unserved, True
        )

    def advance(self, waited_s=10.0):
        """Take steps until the record rests; an ordered host goes down."""
        while self.reboot.is_running:
            step = machine.advance(self.reboot, self.facts, waited_s)
            if step.availability:
                name, availability = step.availability
                (self.drained.add if availability is Availability.DRAIN else self.drained.remove)(
                    name
                )
            self.rebalancings += step.starts_rebalancing
            if step.orders_reboot:
                self.ordered.append(step.reboot.pending_node_ids[0])
                del self.boot_ids[self.ordered[-1]]
            if step.reboot == self.reboot:
                return
            self.reboot = step.reboot

    def boot(self):
        """Bring the last host back."""
        self.boot_ids[self.ordered[-1]] = "second"


def test_workers_go_first_and_the_leader_last_with_one_node_down_at_a_time():
    """Afterwards all nodes are active, and the tasks are spread once."""
    hosts = Hosts()
    for count in range(1, 5):
        hosts.advance()
        assert (len(hosts.ordered), hosts.drained) == (count, {hosts.ordered[-1]})
        hosts.boot()
    hosts.advance()
    assert hosts.ordered == list(hosts.reboot.done) == ["w", "b", "c", "a"]
    assert (hosts.reboot.phase, hosts.drained, hosts.rebalancings) == (RebootPhase.DONE, set(), 1)


def test_a_host_that_does_not_return_stays_drained_and_halts_the_rolling_reboot():
    """When it is resumed, that host is not rebooted again."""
    hosts = Hosts()
    hosts.advance()
    hosts.advance(waited_s=901)
    assert ("w has not returned" in hosts.reboot.failure, hosts.drained) == (True, {"w"})
    hosts.boot()
    hosts.reboot = replace(hosts.reboot, failure="")
    hosts.advance()
    assert (hosts.ordered, hosts.drained) == (["w", "b"], {"b"})


def test_no_manager_reboots_while_another_manager_is_down():
    """This also holds if that one fails after the step was stored."""
    hosts = Hosts()
    hosts.reboot = replace(
        hosts.reboot, phase=RebootPhase.REBOOTING, pending_node_ids=("b",), boot_id="first"
    )
    hosts.drained.add("b")
    del hosts.boot_ids["c"]
    hosts.advance()
    assert not hosts.ordered
    with pytest.raises(FailedPrecondition, match="no manager may reboot"):
        machine.start_reboot(hosts.facts.cluster.nodes[:1], (), hosts.facts, 0, None)


@pytest.mark.parametrize("was_announced", [True, False])
def test_a_node_whose_drain_causes_an_outage_reboots_only_if_that_was_announced(was_announced):
    """Otherwise the reboot stops, and the node takes tasks again."""
    hosts = Hosts([replace(OUTAGE, if_lost="c")] * was_announced)
    hosts.drain = replace(hosts.drain, risks=(OUTAGE,))
    hosts.advance()
    assert hosts.ordered == ["w"] * was_announced
    if not was_announced:
        hosts.advance(waited_s=901)
        assert ("shop/db is down" in hosts.reboot.failure, hosts.drained) == (True, set())


def test_the_next_node_waits_until_the_services_serve_again():
    """A database that does not start after the reboot stops it."""
    hosts = Hosts()
    hosts.advance()
    hosts.boot()
    hosts.unserved = ("shop/db",)
    hosts.advance(waited_s=901)
    assert (hosts.ordered, "shop/db" in hosts.reboot.failure) == (["w"], True)


def test_a_node_that_was_drained_before_stays_drained():
    """Its admin had a reason."""
    hosts = Hosts()
    hosts.drained.add("w")
    hosts.advance()
    hosts.boot()
    hosts.advance()
    assert hosts.drained == {"w", "b"}


def test_restoring_a_cluster_backup_fails_a_running_reboot_and_reboots_no_host():
    """It may have been made during a reboot."""
    hosts = Hosts()
    hosts.generation = 2
    hosts.advance()
    assert (hosts.ordered, bool(hosts.reboot.failure)) == ([], True)


def test_data_that_a_drain_moves_is_not_announced_as_an_outage():
    """Another cause, such as a lack of capacity, still is."""
    no_room = replace(OUTAGE, kind="capacity")
    assert machine.select_outages([OUTAGE, no_room], {ServiceKey("shop", "db")}) == [no_room]


def test_a_host_that_was_activated_before_its_reboot_is_drained_again_first():
    """Its order has failed, and its admin has given it tasks again before resuming."""
    hosts = Hosts()
    hosts.reboot = replace(
        hosts.reboot, phase=RebootPhase.REBOOTING, boot_id="first", has_drained=True
    )
    hosts.advance()
    assert (hosts.ordered, "w was activated" in hosts.reboot.failure) == ([], True)
    hosts.reboot = replace(hosts.reboot, failure="")
    hosts.advance()
    assert (hosts.ordered, hosts.drained) == (["w"], {"w"})


@pytest.mark.parametrize(
    ("names", "activated"), [("abcw", ("w", Availability.ACTIVE)), ("a", None)]
)
def test_a_new_reboot_activates_the_host_that_a_stopped_one_left_drained(names, activated):
    """Only if it includes that host: the admin may have left out a faulty one."""
    hosts = Hosts()
    hosts.advance()
    hosts.advance(waited_s=901)
    hosts.boot()
    nodes = [node for node in hosts.facts.cluster.nodes if node.name in names]
    new = machine.start_reboot(nodes, (), hosts.facts, 0, WriteContext(an_id(2), 0.0))
    assert machine.replace_reboot(hosts.reboot, new, hosts.facts).availability == activated


def test_no_manager_is_drained_once_a_removal_has_made_the_quorum_depend_on_it():
    """A reboot that starts with two managers has announced that outage."""
    hosts = Hosts()
    cluster = hosts.facts.cluster
    facts = replace(hosts.facts, cluster=replace(cluster, etcd=cluster.etcd[:2]))
    step = machine.advance(replace(hosts.reboot, pending_node_ids=("b",)), facts, 0.0)
    assert (step.availability, "quorum" in step.reboot.failure) == (None, True)
    new = machine.start_reboot(cluster.nodes[1:2], (), facts, 0, WriteContext(an_id(2), 0.0))
    assert machine.advance(new, facts, 0.0).availability == ("b", Availability.DRAIN)


@pytest.mark.parametrize("phase", [RebootPhase.CHECKING, RebootPhase.DRAINING])
@pytest.mark.parametrize(("node", "absent"), [("w", "w"), ("b", "c")])
def test_a_step_waits_for_its_node_and_for_the_other_managers(phase, node, absent):
    """Both before the drain and after it."""
    hosts = Hosts()
    hosts.reboot = replace(hosts.reboot, phase=phase, pending_node_ids=(node,))
    hosts.drained.add(node)
    del hosts.boot_ids[absent]
    hosts.advance()
    assert (hosts.reboot.phase, bool(hosts.reboot.waiting)) == (phase, True)


def test_a_reboot_does_not_start_with_a_node_that_is_not_ready():
    """It would stop there, after other nodes were drained."""
    hosts = Hosts()
    del hosts.boot_ids["w"]
    with pytest.raises(FailedPrecondition, match="not ready: w"):
        machine.start_reboot(hosts.facts.cluster.nodes, (), hosts.facts, 0, None)


def test_activating_a_node_during_its_drain_stops_the_reboot():
    """It gets tasks again."""
    hosts = Hosts()
    hosts.reboot = replace(hosts.reboot, phase=RebootPhase.DRAINING)
    hosts.advance()
    assert (hosts.ordered, "during its drain" in hosts.reboot.failure) == ([], True)


def test_a_manager_is_done_only_when_etcd_is_healthy_and_it_has_had_time_for_its_tasks():
    """The next manager must find a quorum."""
    hosts = Hosts()
    hosts.reboot = replace(hosts.reboot, pending_node_ids=("b",))
    hosts.advance()
    hosts.boot()
    del hosts.boot_ids["c"]
    hosts.advance()
    assert hosts.reboot.phase is RebootPhase.REBOOTING
    hosts.boot_ids["c"] = "first"
    hosts.advance(waited_s=0.0)
    assert hosts.reboot.phase is RebootPhase.SETTLING
