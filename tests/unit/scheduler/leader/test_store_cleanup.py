"""The leader completes changes that hold, deletes what is unused, and touches nothing else."""

from __future__ import annotations

from dataclasses import replace

from dray.model import EnvVar, StoreRevision
from dray.names import RequestId
from dray.scheduler.leader.store_maintenance import UNUSED_KEY_RETENTION_S, GarbageTracker
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.records import PendingRecord
from dray.scheduler.store.core.snapshot import Snapshot
from tests.support.builders import a_key, a_record, a_snapshot, an_id

ENVIRONMENT = keys.environment_key("shop", "a" * 64)
STAGED = keys.staged_change_key(RequestId(an_id(1)), 0)
CLAIM = keys.vip_key("10.224.0.9")


def _snapshot(**revisions: int) -> Snapshot:
    """Return a store with an environment, a staged part and an address that nobody has."""
    found = {ENVIRONMENT: 5, STAGED: 6, CLAIM: 7}
    found |= {keys.project_key(name): at for name, at in revisions.items()}
    return replace(
        a_snapshot(),
        environments={ENVIRONMENT: (EnvVar("A", "1"),)},
        vips={"10.224.0.9": a_key("gone")},
        mod_revisions={key: StoreRevision(at) for key, at in found.items()},
    )


def _due(leftovers: GarbageTracker, snapshot: Snapshot, now_s: float) -> set[str]:
    return {key for key, _ in leftovers.find_deletable_keys(snapshot, now_s)}


def test_abandoned_staged_data_is_due_for_deletion_after_a_delay() -> None:
    """Its writer may still be at work before that; what was stored anew has all its time again."""
    leftovers, snapshot = GarbageTracker(), _snapshot()
    assert _due(leftovers, snapshot, 0.0) == set()
    assert _due(leftovers, snapshot, UNUSED_KEY_RETENTION_S - 1) == set()
    again = replace(snapshot, mod_revisions={**snapshot.mod_revisions, STAGED: StoreRevision(9)})
    assert _due(leftovers, again, UNUSED_KEY_RETENTION_S) == {ENVIRONMENT, CLAIM}
    assert _due(leftovers, again, 2 * UNUSED_KEY_RETENTION_S) == {ENVIRONMENT, CLAIM, STAGED}


def test_an_unreferenced_environment_is_due_at_once_after_a_later_project_write() -> None:
    """Who wanted it from before that write must store it again."""
    assert _due(GarbageTracker(), _snapshot(shop=8), 0.0) == {ENVIRONMENT}
    assert _due(GarbageTracker(), _snapshot(shop=4), 0.0) == set()


def test_referenced_environments_staged_parts_and_vips_are_not_garbage_collected() -> None:
    """A revision's environment, the parts of a change that holds, the address of a service."""
    snapshot = replace(
        _snapshot(shop=8),
        environment_keys={keys.service_key(a_key()): ENVIRONMENT},
        pending={"shop": PendingRecord(RequestId(an_id(1)))},
        services={a_key("gone"): a_record()},
    )
    leftovers = GarbageTracker()
    assert _due(leftovers, snapshot, 0.0) == set()
    assert _due(leftovers, snapshot, 2 * UNUSED_KEY_RETENTION_S) == set()
    assert leftovers.find_unfinished_changes(snapshot) == []
    assert leftovers.find_unfinished_changes(snapshot) == ["shop"]
