"""The wait before a failover, the lease that covers it, the order of volumes, and the report."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.replication import WRITE_LEASE_S, LeaseState
from dray.data.replication import DEFAULT_FAILOVER_SILENCE_S
from dray.model import Dependency, VolumeSpec
from dray.scheduler.features.volumes.core import delays, leases, lost_writes, promotion
from dray.scheduler.features.volumes.core.file_order import find_awaited_database, list_file_groups
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.store.core.records import JobVerdict
from tests.support.builders import a_slot
from tests.unit.scheduler.features.volumes.builders import (
    DATA,
    LEASE,
    cluster,
    declare,
    group_of,
    lose,
    protected,
    service,
    take_over,
    with_container,
    with_extensions,
    with_store,
)

KILL_MARGIN_S = 0.5  # from the expiry of a lease to the end of its writer


@pytest.mark.parametrize(
    ("service_keys", "cluster_keys", "silence_s", "extension_s"),
    [
        ({}, {}, 30.0, 16.0),
        ({"volume_loss_max_s": 45.0}, {}, 30.0, 7.5),
        ({"failover_delay_s": 0.0}, {"failover_delay_s": 60.0}, 0.0, 0.0),
        ({"failover_delay_s": 21.0}, {}, 0.0, 8.0),
        ({}, {"failover_delay_s": 600.0}, 0.0, 16.0),
        ({}, {"has_explicit_failover_delay": True}, 0.0, 0.0),
    ],
)
def test_a_users_delay_wins_and_the_lease_fits_it(
    service_keys, cluster_keys, silence_s, extension_s
):
    """The lease also stays within `volume_loss`."""
    view = lose(protected(with_extensions(service(), **service_keys)))
    view = with_store(view, cluster=replace(view.snapshot.cluster, **cluster_keys))
    assert delays.find_default_silence_s(view, group_of(view)) == silence_s
    assert delays.choose_lease_extension_s(view, group_of(view)) == extension_s


@pytest.mark.parametrize("extension_s", [7.5, 16.0])
def test_a_fast_witness_does_not_end_an_extended_lease_early(extension_s):
    """Its clock is 5 % fast and the writer's 5 % slow, as in the simulation."""
    lease, writer_rate, witness_rate = replace(LEASE, extension_s=extension_s), 0.95, 1.05

    def has_expired(silent_s):
        state = LeaseState(lease.lease_id, is_revoked=True, silent_s=silent_s)
        return leases.has_expired(lease, state)

    writes_for_s = (WRITE_LEASE_S + extension_s) / writer_rate
    assert not has_expired(writes_for_s * witness_rate + KILL_MARGIN_S)
    assert has_expired(DEFAULT_FAILOVER_SILENCE_S)


@pytest.mark.parametrize(
    ("db", "web"),
    [
        (with_container(service(), command=("postgres",)), service("web", ("wal",))),
        (service(), replace(service("web", ("wal",)), depends_on=(Dependency("db"),))),
    ],
)
def test_files_follow_a_database_unless_they_are_replicated_less_often(db, web):
    """An unknown database is recognised by the services that depend on it."""
    view = cluster(db, web)
    database, files = groups = list_groups(view.snapshot)
    assert (list_file_groups(database, groups), list_file_groups(files, groups)) == ([files], [])
    lost = lose(view, for_s=0.0)  # the database's own delay has not passed
    assert find_awaited_database(lost, files, groups) == database
    assert find_awaited_database(lost, database, groups) is None
    assert find_awaited_database(lost, replace(files, loss_max_s=float("inf")), groups) is None
    slower = VolumeSpec("wal", "shop_wal", copies=2, has_explicit_interval=True)
    groups = list_groups(declare(view, database.volumes[0].spec, slower).snapshot)
    assert list_file_groups(groups[0], groups) == []


def test_lost_writes_are_a_problem_with_their_time_span_and_their_volume():
    """Only the old node's proof that it had nothing more ends it without a user."""
    view = lose(protected())
    (promoted,) = promotion.promote_volumes(view, group_of(view), take_over(view, 10.0, n2=40.0))

    def list_causes(pin):
        symptoms = lost_writes.list_loss_symptoms(
            with_store(view, volume_pins={DATA: pin}).snapshot
        )
        return [symptom.problem.cause for symptom in symptoms]

    assert "1970-01-01 00:16:00 and 00:16:21 UTC (until 00:16:30 if" in list_causes(promoted.pin)[0]
    kept = lost_writes.with_kept_volume(promoted.pin, 1, ["data.diverged-1-2"])
    assert "shop/data.diverged-1-2" in list_causes(kept)[0]
    assert lost_writes.with_kept_volume(kept, 1, []) == kept
    assert list_causes(lost_writes.with_kept_volume(promoted.pin, 1, [])) == []


@pytest.mark.parametrize(("ended_s", "is_named"), [(950.0, False), (970.0, True), (999.0, False)])
def test_lost_writes_name_a_service_that_completed_meanwhile(ended_s, is_named):
    """It does not run again by itself, although the data lacks its work."""
    view, slot = lose(protected()), a_slot(1, "db")
    (promoted,) = promotion.promote_volumes(view, group_of(view), take_over(view, 10.0, n2=40.0))
    result = JobVerdict(slot, 1, 0, started_unix_s=ended_s - 1, ended_unix_s=ended_s)
    view = with_store(view, volume_pins={DATA: promoted.pin}, job_verdicts={slot: result})
    (symptom,) = lost_writes.list_loss_symptoms(view.snapshot)
    assert ("shop/db completed in that time" in symptom.problem.cause) == is_named
    assert ("`dray restart shop/db`" in symptom.problem.cause) == is_named
