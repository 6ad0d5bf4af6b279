"""Single steps of an upgrade: what it waits for, for how long, and what nodes are ordered."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.upgrade_rules import LEASE_EXTENSION_S
from dray.cluster.upgrades import UpgradeOrder, UpgradeReport, UpgradeStep
from dray.scheduler.features.upgrades.core import machine
from dray.scheduler.features.upgrades.core.facts import ClusterFacts, EtcdFacts, NodeFacts
from dray.scheduler.features.upgrades.core.machine import advance, list_orders
from dray.views import NodeUpgradeState, Upgrade, UpgradePhase
from tests.unit.scheduler.features.upgrades.simulated_cluster import BUNDLE, NEW, OLD

STAGE = UpgradeOrder("u", UpgradeStep.STAGE, NEW, BUNDLE.sha256, BUNDLE.size_bytes, OLD, 20.0)
SWITCH = replace(STAGE, step=UpgradeStep.SWITCH)
RESTART_ETCD = replace(STAGE, step=UpgradeStep.ETCD, etcd_version="3.5.30")
REPORTS = {
    "absent": None,
    "pending": UpgradeReport(OLD),
    "working": UpgradeReport(OLD, STAGE, is_running=True),
    "staged": UpgradeReport(OLD, STAGE),
    "failed": UpgradeReport(OLD, SWITCH, problem="it broke", log_tail="Traceback"),
    "upgraded": UpgradeReport(NEW, SWITCH),
    "crashed": UpgradeReport(NEW, SWITCH, has_restarted=True),
    "etcd_working": UpgradeReport(NEW, RESTART_ETCD, is_running=True),
    "etcd_done": UpgradeReport(NEW, RESTART_ETCD),
    "etcd_failed": UpgradeReport(NEW, RESTART_ETCD, problem="it broke"),
}
STAGING = replace(
    Upgrade("u", NEW, UpgradePhase.STAGING, 1, (BUNDLE,), OLD, timeout_s=20.0),
    started_unix_s=100.0,
    is_announced=True,
    extends_leases=True,
    has_extended_leases=True,
)
SWITCHING = replace(STAGING, phase=UpgradePhase.SWITCHING)
ETCD = replace(STAGING, phase=UpgradePhase.ETCD)
ETCD_ON_M1 = replace(ETCD, switching=("m1",), etcd_version="3.5.30")
DONE = replace(STAGING, phase=UpgradePhase.DONE, extends_leases=False, has_extended_leases=False)
STOPPED = replace(STAGING, phase=UpgradePhase.STOPPED, extends_leases=False)


def build_node(name, state, **fields):
    """Return a manager m… or a worker in a state of `REPORTS`."""
    report = REPORTS[state]
    node = NodeFacts(name, name, name[0] == "m", architecture="amd64", report=report)
    return replace(node, version=report.release if report else OLD, **fields)


def observe(etcd="3.6.9", *, is_healthy=True, **states):
    """Return a cluster whose nodes have these states; m1 is upgraded unless it is named."""
    nodes = tuple(build_node(*item) for item in {"m1": "upgraded", **states}.items())
    managers = [node for node in nodes if node.is_manager]
    members = tuple(EtcdFacts(node.name, etcd, is_healthy) for node in managers)
    return ClusterFacts(nodes, members, True, (NEW,) * len(managers), NEW, 1)


def test_a_nodes_upgrade_state_ignores_reports_about_an_earlier_upgrade():
    """The failure of an earlier upgrade does not count."""
    for state in ("absent", "pending", "working", "staged", "failed", "upgraded"):
        assert build_node("w1", state).judge(STAGING).name.lower() == state
    for upgrade in (None, replace(STAGING, upgrade_id="later")):
        assert build_node("w1", "failed").judge(upgrade) is NodeUpgradeState.PENDING
    assert NodeFacts("w1", "w1").judge(STAGING) is NodeUpgradeState.ABSENT


def test_unhealthy_etcd_or_a_missing_scheduler_is_a_health_problem():
    """With an external etcd, the number of its members says nothing about schedulers."""
    facts = observe(m2="staged", w1="absent")
    assert facts.find_health_problem() == ""
    assert "does not respond" in replace(facts, etcd=()).find_health_problem()
    assert "not healthy: m1" in replace(facts, etcd=(EtcdFacts("m1"),)).find_health_problem()
    facts = replace(facts, scheduler_versions=(NEW,))
    assert "only 1 of 2 schedulers" in facts.find_health_problem()
    assert replace(facts, is_etcd_managed=False).find_health_problem() == ""


def test_nodes_get_no_commands_during_the_backup_or_after_the_upgrade_stops():
    """A stopped one gives no orders either."""
    backup, facts = replace(DONE, phase=UpgradePhase.BACKUP), observe(m1="pending")
    assert advance(replace(backup, is_announced=False), facts, 0.0) == backup
    assert list_orders(backup, facts) == list_orders(STOPPED, facts) == {}
    assert machine.finish_backup(backup, "there", "") == replace(STAGING, backup="there")


def test_status_messages_do_not_count_as_upgrade_progress():
    """Otherwise nodes that come and go would keep an upgrade waiting forever."""
    remarks = replace(STAGING, waiting="a", failure="b", log_tail="c", behind=("w1",))
    assert machine.progress_of(remarks) == STAGING


def test_an_upgrade_is_at_rest_once_its_extended_leases_have_expired():
    """Until then, a new leader must allow for them."""
    extended = replace(DONE, has_extended_leases=True)
    assert advance(extended, observe(), LEASE_EXTENSION_S) == extended
    assert advance(extended, observe(), LEASE_EXTENSION_S + 0.5) == DONE
    assert machine.is_at_rest(DONE)
    busy = (extended, replace(DONE, switching=("w1",)), replace(DONE, phase=UpgradePhase.BACKUP))
    assert not any(map(machine.is_at_rest, busy))


def test_managers_stage_one_at_a_time():
    """Unpacking can stall etcd's disk; workers need not wait."""
    facts = observe(m1="pending", m2="pending", w1="pending", w2="pending")
    assert list_orders(STAGING, facts) == {"m1": STAGE, "w1": STAGE, "w2": STAGE}
    assert list_orders(STAGING, observe(m1="pending", m2="working", w1="pending")) == {"w1": STAGE}
    assert list_orders(STAGING, observe(m1="pending", w1="working")) == {"m1": STAGE}


def test_restart_commands_go_only_to_nodes_in_the_current_batch_that_need_one():
    """Dray restarts after staging, and etcd after dray."""
    facts = observe(w1="staged", w2="staged")
    assert list_orders(replace(SWITCHING, switching=("m1", "w2")), facts) == {"w2": SWITCH}
    assert list_orders(replace(ETCD_ON_M1, switching=("m1", "w2")), facts) == {"m1": RESTART_ETCD}
    assert list_orders(ETCD_ON_M1, observe(m1="etcd_done", m2="upgraded")) == {}
    assert list_orders(ETCD_ON_M1, observe(m1="pending")) == {"m1": STAGE}


def test_a_node_without_a_matching_bundle_gets_a_stage_command_without_a_digest():
    """It may still have the release on its disk."""
    facts = replace(observe(), nodes=(build_node("w1", "pending", architecture="arm64"),))
    assert list_orders(STAGING, facts) == {"w1": replace(STAGE, sha256="", size_bytes=0)}


@pytest.mark.parametrize(
    ("upgrade", "facts", "timeout_s", "what"),
    [
        (STAGING, observe(w1="pending", w2="working"), 3600, "preparing w1, w2"),
        (SWITCHING, observe(w1="pending"), 3600, "preparing w1"),
        (SWITCHING, observe(w1="working"), 3600, "preparing w1"),
        (replace(SWITCHING, switching=("w1",)), observe(w1="absent"), 340, "restarting dray on w1"),
        (replace(SWITCHING, switched=("w1",)), observe(w1="absent"), 300, "not connected: w1"),
        (SWITCHING, observe(w1="staged", is_healthy=False), 300, "not healthy: m1"),
        (SWITCHING, replace(observe(), scheduler_versions=(NEW, OLD)), 300, f"still runs {OLD}"),
        (replace(ETCD, switched=("w1",)), observe(w1="absent"), 300, "not connected: w1"),
        (ETCD, observe(is_healthy=False), 300, "not healthy: m1"),
        (ETCD, replace(observe(), etcd=(EtcdFacts("x", "3.4.0", True),)), 300, "no upgraded node"),
        (ETCD_ON_M1, observe("3.5.30"), 600, "restarting etcd"),
        (ETCD_ON_M1, observe("3.5.30", m1="absent"), 600, "restarting etcd"),
        (ETCD_ON_M1, observe("3.5.30", m1="etcd_working"), 600, "restarting etcd"),
        (ETCD_ON_M1, observe("3.4.0", m1="etcd_done"), 600, "restarting etcd"),
    ],
)
def test_every_wait_has_a_reason_and_a_timeout(upgrade, facts, timeout_s, what):
    """Nothing else changes meanwhile; afterwards the upgrade stops with that reason."""
    waiting = advance(upgrade, facts, timeout_s)
    assert what in waiting.waiting
    assert replace(waiting, waiting="") == upgrade
    stopped = advance(waiting, facts, timeout_s + 0.5)
    assert what in stopped.failure
    assert replace(stopped, failure="") == STOPPED


@pytest.mark.parametrize(
    ("upgrade", "after"),
    [(STAGING, SWITCHING), (ETCD, replace(DONE, has_extended_leases=True, behind=("w1",)))],
)
def test_an_absent_worker_is_awaited_briefly(upgrade, after):
    """It may be reconnecting to a new leader; otherwise it catches up later."""
    facts = observe(w1="absent")
    waiting = advance(upgrade, facts, machine.RECONNECT_WAIT_S - 0.5)
    assert waiting == replace(upgrade, waiting="waiting for w1 to connect")
    for is_managed in (True, False):
        facts = replace(facts, is_etcd_managed=is_managed)
        assert advance(waiting, facts, machine.RECONNECT_WAIT_S) == after


@pytest.mark.parametrize(
    ("upgrade", "facts", "reason"),
    [
        (STAGING, observe(w1="failed"), "w1: it broke"),
        (SWITCHING, observe(w1="failed"), "w1: it broke"),
        (ETCD_ON_M1, observe("3.5.30", m1="etcd_failed"), "m1: it broke"),
        (replace(ETCD, switched=("m1",)), observe(m1="crashed"), "has restarted on m1"),
        (SWITCHING, replace(observe(), generation=2), "restored"),
    ],
)
def test_a_failure_stops_the_upgrade_at_once(upgrade, facts, reason):
    """The record says why."""
    stopped = advance(upgrade, facts, 0.0)
    assert reason in stopped.failure
    log_tail = facts.nodes[-1].report.log_tail
    assert replace(stopped, failure="") == replace(STOPPED, log_tail=log_tail)


def test_leases_are_extended_and_renewed_before_a_restart():
    """A singleton must outlast the restart of its node's daemon."""
    facts, waiting = observe(w1="staged"), replace(SWITCHING, waiting="earlier")
    assert advance(replace(waiting, extends_leases=False), facts, 20.0) == SWITCHING
    assert advance(waiting, facts, machine.PAUSE_S - 0.5) == SWITCHING
    assert advance(waiting, facts, machine.PAUSE_S) == replace(SWITCHING, switching=("w1",))


def test_a_batch_is_a_tenth_of_the_workers():
    """Managers do not count; nodes of earlier batches stay under observation."""
    for count, names in ((10, ("w00",)), (11, ("w00", "w01"))):
        facts = observe(**{f"w{n:02}": "staged" for n in range(count)})
        assert advance(SWITCHING, facts, 5.0).switching == names
    batch = replace(SWITCHING, switched=("m1",), switching=("w1",), waiting="earlier")
    assert advance(batch, observe(w1="upgraded"), 0.0) == replace(SWITCHING, switched=("m1", "w1"))


def test_a_rollback_continues_in_an_unhealthy_cluster():
    """It may be the remedy, and it leaves etcd alone."""
    facts = observe(m1="staged", is_healthy=False)
    assert advance(replace(SWITCHING, is_rollback=True), facts, 5.0).switching == ("m1",)
    assert advance(replace(ETCD, is_rollback=True), observe("3.4.0"), 0.0).phase is DONE.phase


def test_etcd_restarts_only_while_every_connected_node_is_upgraded():
    """A node that returns meanwhile goes first."""
    assert advance(replace(SWITCHING, waiting="earlier"), observe(), 0.0) == ETCD
    assert advance(ETCD, observe("3.4.0"), 5.0) == ETCD_ON_M1
    for state in ("pending", "working", "staged", "failed"):
        assert advance(replace(ETCD, etcd_version="3.5.30"), observe(w1=state), 5.0) == SWITCHING


def test_an_etcd_step_ends_when_the_member_runs_the_version_or_is_removed():
    """The other members still run the old one."""
    facts = observe("3.4.0", m1="etcd_done", m2="upgraded")
    facts = replace(facts, etcd=(EtcdFacts("m1", "3.5.30"), facts.etcd[1]))
    for name in ("m1", "removed"):
        upgrade = replace(ETCD_ON_M1, switching=(name,), waiting="earlier")
        assert advance(upgrade, facts, 0.0) == replace(ETCD_ON_M1, switching=())


def test_etcd_versions_are_compared_as_numbers():
    """3.10 follows 3.9, and a member that has a version is not restarted for it."""
    upgrade = replace(ETCD, bundles=(replace(BUNDLE, etcd_versions=("3.10.1", "3.9.1")),))
    assert advance(upgrade, observe("3.8.0"), 5.0).etcd_version == "3.9.1"
    assert advance(upgrade, observe("3.9.1"), 5.0).etcd_version == "3.10.1"
    assert advance(upgrade, observe("3.10.1"), 0.0).phase is UpgradePhase.DONE


def test_a_finished_upgrade_applies_only_to_missed_and_new_nodes():
    """It changes only nodes that it missed, and only while the leader runs its release."""
    behind, facts = replace(DONE, behind=("w1",)), observe(w1="pending", w2="pending")
    assert list_orders(behind, facts) == {"w1": STAGE}
    assert list_orders(behind, replace(facts, leader_version=OLD)) == {}
    for joined_unix_s, orders in ((100.0, {}), (100.5, {"w1": STAGE})):
        node = build_node("w1", "pending", joined_unix_s=joined_unix_s)
        assert list_orders(DONE, replace(facts, nodes=(node,))) == orders


def test_a_failed_catch_up_node_is_reported_but_the_upgrade_stays_done():
    """Its failure is shown until it is upgraded, and holds up no other node."""
    behind = replace(DONE, behind=("w1",))
    failed = replace(behind, failure="w1: it broke", log_tail="Traceback")
    assert advance(replace(behind, switching=("w1",)), observe(w1="absent"), 341.0) == behind
    assert advance(behind, observe(w1="failed"), 0.0) == failed
    assert advance(failed, observe(w1="absent"), 0.0) == failed
    assert advance(failed, observe(w1="upgraded"), 0.0) == DONE
    facts = observe(w1="absent", w2="upgraded")
    assert advance(replace(failed, behind=("w1", "w2")), facts, 0.0) == failed
    assert advance(replace(DONE, switched=("w1",)), observe(w1="crashed"), 0.0) == DONE
    both = replace(failed, behind=("w1", "w2"), extends_leases=True)
    assert advance(both, observe(w1="failed", w2="staged"), 5.0).switching == ("w2",)


def test_catching_up_waits_for_a_healthy_cluster_for_managers_but_not_workers():
    """A late worker's restart does not endanger the quorum."""
    behind = replace(DONE, behind=("m2", "w1"), extends_leases=True)
    assert advance(behind, observe(w1="staged", is_healthy=False), 5.0).switching == ("w1",)
    assert advance(behind, observe(m2="staged", is_healthy=False), 5.0).switching == ()


def test_a_new_node_with_the_right_version_but_no_bundle_stages_it():
    """Its daemon has the right version, but does not run from a bundle."""
    node = replace(build_node("w1", "pending", joined_unix_s=200.0), version=NEW)
    assert list_orders(DONE, replace(observe(), nodes=(node,))) == {"w1": STAGE}
