"""The record with which an upgrade starts, the way back that it keeps, and its limits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.upgrade_rules import BUNDLE_BYTES_MAX, DEFAULT_READY_TIMEOUT_S
from dray.errors import FailedPrecondition, InvalidRequest
from dray.scheduler.features.upgrades.core.facts import NodeFacts
from dray.scheduler.features.upgrades.core.start import UpgradeRequest, start_upgrade
from dray.views import Upgrade, UpgradePhase
from tests.unit.scheduler.features.upgrades.simulated_cluster import BUNDLE, NEW, OLD, Model

FACTS = Model(1, 1).facts
REQUEST = UpgradeRequest("u", NEW, (BUNDLE,))
ROLLBACK = UpgradeRequest("u", is_rollback=True)
LAST_BUNDLES, FIRST_BUNDLES = ((replace(BUNDLE, sha256=digit * 64),) for digit in "bc")
LAST = Upgrade("last", OLD, UpgradePhase.DONE, 1, LAST_BUNDLES, "0.0.1", FIRST_BUNDLES)
STOPPED = replace(LAST, phase=UpgradePhase.STOPPED)


def test_an_upgrade_starts_with_a_backup():
    """Its record says who started it and when."""
    plain = Upgrade("u", NEW, UpgradePhase.BACKUP, 1, (BUNDLE,), OLD)
    assert start_upgrade(None, REQUEST, FACTS) == replace(plain, timeout_s=DEFAULT_READY_TIMEOUT_S)
    fields = {"timeout_s": 20.0, "by": "root", "started_unix_s": 7.0}
    assert start_upgrade(None, replace(REQUEST, **fields), FACTS) == replace(plain, **fields)


def test_a_rollback_stages_the_previous_release_at_once_with_extended_leases():
    """Repeating it never goes forward again."""
    rollback = start_upgrade(LAST, ROLLBACK, replace(FACTS, etcd=()))
    assert rollback == replace(
        Upgrade("u", "0.0.1", UpgradePhase.STAGING, 1, FIRST_BUNDLES, is_rollback=True),
        timeout_s=DEFAULT_READY_TIMEOUT_S,
        extends_leases=True,
        has_extended_leases=True,
    )
    assert start_upgrade(replace(rollback, phase=UpgradePhase.STOPPED), ROLLBACK, FACTS) == rollback
    named = replace(ROLLBACK, version=OLD, bundles=(BUNDLE,))  # another build than the last one
    assert start_upgrade(LAST, named, FACTS).bundles == (BUNDLE,)


@pytest.mark.parametrize("last", [None, replace(LAST, previous_version="")])
def test_a_rollback_needs_a_known_previous_release(last):
    """Otherwise the admin must name a bundle."""
    with pytest.raises(FailedPrecondition, match="no previous release"):
        start_upgrade(last, ROLLBACK, FACTS)


def test_a_new_upgrade_inherits_the_extended_leases_flag_of_the_last_one():
    """Nodes may still hold them."""
    assert not start_upgrade(LAST, REQUEST, FACTS).has_extended_leases
    extended = replace(LAST, has_extended_leases=True)
    assert start_upgrade(extended, REQUEST, FACTS).has_extended_leases


@pytest.mark.parametrize(
    ("last", "previous"),
    [
        (LAST, (OLD, LAST_BUNDLES)),
        (replace(LAST, version="0.0.5"), (OLD, ())),
        (replace(LAST, version=NEW), ("0.0.1", FIRST_BUNDLES)),
        (STOPPED, ("0.0.1", FIRST_BUNDLES)),
        (replace(STOPPED, previous_version=NEW), ("", ())),
        (replace(STOPPED, is_rollback=True, version="0.0.5"), ("0.0.5", LAST_BUNDLES)),
        (replace(STOPPED, is_rollback=True, version=NEW), ("", ())),
        (replace(LAST, is_rollback=True, version="0.0.5"), (OLD, ())),
    ],
)
def test_the_rollback_target_is_the_last_complete_other_release(last, previous):
    """Never one whose upgrade stopped half-way, and never the new release itself."""
    upgrade = start_upgrade(last, REQUEST, FACTS)
    assert (upgrade.previous_version, upgrade.previous_bundles) == previous


@pytest.mark.parametrize(
    ("versions", "previous"),
    [
        ({"a1": "0.0.1", "m0": "0.0.2", "m1": OLD}, OLD),
        ({"a1": "0.0.1", "m0": "0.0.2", "m1": NEW}, "0.0.2"),
        ({"m1": NEW}, ""),
    ],
)
def test_without_a_record_the_rollback_target_is_a_managers_release(versions, previous):
    """Workers may lag behind."""
    model = Model(1, 0)
    for name, version in versions.items():
        model.add(name, version)
    assert model.start().upgrade.previous_version == previous


def test_a_node_that_never_connected_does_not_prevent_an_upgrade():
    """Its architecture is unknown."""
    facts = replace(FACTS, nodes=(*FACTS.nodes, NodeFacts("w2", "w2")))
    assert start_upgrade(None, REQUEST, facts).is_running


@pytest.mark.parametrize(
    ("allowed", "refused"),
    [
        ({"timeout_s": 5.0}, {"timeout_s": 4.5}),
        ({"timeout_s": 600.0}, {"timeout_s": 600.5}),
        ({"is_rollback": True}, {"is_rollback": True, "version": ""}),
        ({"is_rollback": True}, {"is_rollback": True, "bundles": ()}),
        ({}, {"version": "", "bundles": ()}),
        *(
            ({"bundles": (replace(BUNDLE, **good),)}, {"bundles": (replace(BUNDLE, **bad),)})
            for good, bad in (
                ({"size_bytes": 1}, {"size_bytes": 0}),
                ({"size_bytes": BUNDLE_BYTES_MAX}, {"size_bytes": BUNDLE_BYTES_MAX + 1}),
                ({}, {"architecture": "../amd64"}),
                ({"etcd_versions": ("3.6.9",) * 8}, {"etcd_versions": ("3.6.9",) * 9}),
                ({"etcd_versions": ()}, {"etcd_versions": ("3.6.9", "latest")}),
            )
        ),
    ],
)
def test_a_request_is_refused_just_beyond_each_limit(allowed, refused):
    """And accepted at the limit."""
    assert start_upgrade(LAST, replace(REQUEST, **allowed), FACTS).is_running
    with pytest.raises(InvalidRequest):
        start_upgrade(LAST, replace(REQUEST, **refused), FACTS)


def test_a_bundle_of_another_version_or_architecture_is_no_conflicting_build():
    """A node that was upgraded by hand does not make it another build."""
    model = Model(1, 0)
    model.add("w1", NEW)
    other_architecture = (replace(LAST_BUNDLES[0], architecture="arm64"),)
    for last in (LAST, replace(LAST, version=NEW, bundles=other_architecture)):
        assert start_upgrade(last, REQUEST, model.facts).is_running
