"""An upgrade's order, what stops it, rollbacks, and nodes that catch up."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.upgrades import UpgradeStep
from dray.errors import FailedPrecondition, InvalidRequest
from dray.scheduler.features.upgrades.core import machine
from dray.views import UpgradePhase
from tests.unit.scheduler.features.upgrades.simulated_cluster import BUNDLE, NEW, OLD, Model

DONE, STOPPED = UpgradePhase.DONE, UpgradePhase.STOPPED


def test_managers_go_first_the_leader_last_then_workers_by_tenths():
    """Afterwards the leases are back to normal."""
    model = Model(workers=11).start()
    assert model.run() is DONE
    assert model.restarts[:5] == ["m2", "m3", "m1", "w01 w02", "w03 w04"]
    assert model.list_versions() == {NEW}
    assert machine.is_at_rest(model.upgrade)


def test_etcd_goes_through_each_minor_version_after_dray():
    """A member that is ahead skips the step, and etcd's leader goes last."""
    model = Model(workers=0, etcd="3.4.23")
    model.etcd["m3"] = replace(model.etcd["m3"], version="3.5.31")
    assert model.start().run() is DONE
    assert model.restarts[3:] == ["m2:3.5.30", "m1:3.5.30", "m2:3.6.9", "m3:3.6.9", "m1:3.6.9"]


def test_an_external_etcd_is_not_upgraded():
    """However old it is."""
    model = Model(1, 0, etcd="3.4.23")
    model.is_etcd_managed = False
    assert model.start().run(50) is DONE
    assert model.restarts == ["m1"]


@pytest.mark.parametrize(
    ("name", "step", "restarts"),
    [
        ("w02", UpgradeStep.STAGE, []),
        ("m3", UpgradeStep.SWITCH, ["m2", "m3"]),
        ("m2", UpgradeStep.ETCD, ["m2", "m3", "m1", "w01", "w02", "m2:3.5.30"]),
    ],
)
def test_a_failed_step_stops_the_upgrade(name, step, restarts):
    """No other node restarts, and a second attempt keeps the way back."""
    model = Model(etcd="3.5.16").start()
    model.broken = {(name, step)}
    assert model.run(100) is STOPPED
    assert (model.upgrade.failure, model.upgrade.log_tail) == (f"{name}: it broke", "Traceback")
    assert model.restarts == restarts
    model.broken = set()
    assert model.start().run() is DONE
    assert model.upgrade.previous_version == OLD


def test_a_failed_backup_stops_the_upgrade():
    """Nothing has changed by then."""
    after = machine.finish_backup(Model().start().upgrade, "there", "disk full")
    assert (after.phase, after.failure) == (STOPPED, "the backup failed: disk full")


def test_a_retry_raises_the_number_of_backups_kept():
    """Its own backup has data that the new release wrote."""
    model = Model(1, 1).start()
    assert machine.count_backups_kept(model.upgrade, model.facts) == 3
    model.broken = {("w01", UpgradeStep.SWITCH)}
    assert model.run(50) is STOPPED
    assert machine.count_backups_kept(model.start().upgrade, model.facts) == 20


def test_the_upgrade_stops_when_an_upgraded_worker_disappears():
    """The release may crash some time after its start."""
    model = Model(1, 3).start()
    while "w01" not in model.upgrade.switched:
        model.tick()
    model.absent = {"w01"}
    assert model.run() is STOPPED
    assert model.restarts == ["m1", "w01"]


def test_the_upgrade_is_not_done_while_an_upgraded_node_is_gone():
    """Not even if that happens after the last switch."""
    model = Model(1, 1).start()
    while model.upgrade.phase is not UpgradePhase.ETCD:
        model.tick()
    model.absent = {"w01"}
    assert model.run() is STOPPED
    assert "upgraded nodes are not connected: w01" in model.upgrade.failure


def test_a_crash_after_the_switch_stops_an_upgrade_but_not_a_rollback():
    """It is connected again by the time the leader looks."""
    model = Model(1, 2)
    for version, phase in ((NEW, STOPPED), ("", DONE)):
        model.start(version)
        while "m1" not in model.upgrade.switched:
            model.tick()
        node = model.nodes["m1"]
        model.nodes["m1"] = replace(node, report=replace(node.report, has_restarted=True))
        assert model.run(50) is phase
    assert model.restarts == ["m1", "m1"]


def test_restoring_a_cluster_backup_stops_a_running_upgrade():
    """Its own backup contains the running upgrade."""
    model = Model().start()
    model.generation += 1
    assert model.run(5) is STOPPED


def test_a_rollback_undoes_a_stopped_upgrade_and_keeps_etcd():
    """Only the upgraded nodes restart."""
    model = Model(etcd="3.5.16").start()
    model.broken = {("w01", UpgradeStep.SWITCH)}
    assert model.run(100) is STOPPED
    model.restarts.clear()
    assert model.start("").run(100) is DONE
    assert (model.list_versions(), model.restarts) == ({OLD}, ["m2", "m3", "m1"])
    assert model.start("").upgrade.version == OLD, "a second rollback never goes forward"


def test_leases_stay_extended_when_a_rollback_interrupts_a_restart():
    """Otherwise singletons stop if that daemon hangs."""
    model = Model().start()
    while not model.restarts:
        model.tick()
    model.start("")
    while model.upgrade.is_running:
        assert model.upgrade.extends_leases
        assert model.upgrade.has_extended_leases
        model.tick()
    assert model.run(20) is DONE
    assert machine.is_at_rest(model.upgrade)


def test_the_previous_bundles_are_kept_for_a_rollback():
    """A node that has joined since lacks that release."""
    model = Model(1, 0).start()
    model.run(50)
    model.start("0.3.0", (replace(BUNDLE, sha256="b" * 64),)).run(50)
    assert (model.start("").upgrade.version, model.upgrade.bundles) == (NEW, (BUNDLE,))


def test_absent_and_newly_joined_nodes_are_upgraded_later_but_none_is_downgraded():
    """One that fails is reported, and holds up no other."""
    model = Model(1, 2)
    model.absent = {"w01"}
    assert model.start().run(100) is DONE
    model.absent = set()
    model.add("w02", "0.1.5")  # by hand, after the upgrade had reached it
    model.add("w03", OLD, joined_unix_s=200.0)
    model.add("w04", "0.3.0", joined_unix_s=200.0)
    model.add("w05", OLD, joined_unix_s=200.0)
    model.broken = {("w03", UpgradeStep.SWITCH)}
    assert model.run(100) is DONE
    versions = [node.version for node in model.facts.nodes]
    assert versions == [NEW, NEW, "0.1.5", OLD, "0.3.0", NEW]
    assert (model.upgrade.failure, model.upgrade.behind) == ("w03: it broke", ())
    assert machine.is_at_rest(model.upgrade)


def test_another_build_of_a_version_that_nodes_run_is_refused():
    """It is accepted while none does, and so is a bundle for a further architecture."""
    rebuilt = replace(BUNDLE, sha256="b" * 64)
    model = Model(1, 1).start()
    model.broken = {("m1", UpgradeStep.STAGE)}
    assert model.run(20) is STOPPED
    model.broken = set()
    assert model.start(bundles=(rebuilt,)).run(50) is DONE
    with pytest.raises(FailedPrecondition, match=r"another build of dray 0\.2\.0 runs on m1, w01"):
        model.start()
    assert model.start(bundles=(rebuilt, replace(BUNDLE, architecture="arm64"))).run(20) is DONE


def test_a_running_upgrade_allows_only_a_repeat_or_a_rollback():
    """The same one is joined."""
    model = Model().start()
    assert model.start().upgrade.upgrade_id == "1"
    with pytest.raises(FailedPrecondition, match="is running"):
        model.start("0.3.0")
    assert model.start("").upgrade.version == OLD


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda model: model.absent.add("m2"), "managers are not connected: m2"),
        (lambda model: model.etcd.update(m3=replace(model.etcd["m3"], is_healthy=False)), "m3"),
        (lambda model: model.add("m1", "0.3.0"), "is older than 0.3.0"),
        (lambda model: set_fields(model, architecture="arm64"), "architecture of w01"),
    ],
)
def test_an_upgrade_is_refused_if_a_manager_is_absent_unhealthy_or_newer(change, message):
    """The message names the nodes."""
    model = Model()
    change(model)
    with pytest.raises(FailedPrecondition, match=message):
        model.start()


def set_fields(model, **fields):
    """Change the first worker."""
    model.nodes["w01"] = replace(model.nodes["w01"], **fields)


@pytest.mark.parametrize(
    "fields",
    [
        {"version": "../etc"},
        {"bundles": ()},
        {"bundles": (BUNDLE, BUNDLE)},
        {"bundles": (replace(BUNDLE, sha256="../secrets.key"),)},
        {"bundles": (replace(BUNDLE, size_bytes=2**40),)},
        {"bundles": (replace(BUNDLE, etcd_versions=("latest",)),)},
        {"timeout_s": float("nan")},
    ],
)
def test_a_malformed_request_is_refused(fields):
    """Versions and digests become file names."""
    with pytest.raises(InvalidRequest):
        Model().start(**fields)
