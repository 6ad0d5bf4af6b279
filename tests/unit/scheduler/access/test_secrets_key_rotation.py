"""The key of the secrets is replaced so that everything can be read after each step."""

from __future__ import annotations

import secrets
from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.model import ClusterRecord, ContentKind, ContentRef, StoreRevision
from dray.names import RequestId, SchedulerId
from dray.scheduler.access.core.secrets_keys import (
    activate_newest_key,
    initial_sealing_record,
    resolve_keys,
    schedulers_missing_key,
    values_with_old_key,
)
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.credentials.core.rotation import retire_old_keys, rotate_key
from dray.scheduler.store.core.records import ContentRecord, SchedulerRecord
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer, key_number
from dray.scheduler.store.core.snapshot import Snapshot
from tests.support.builders import CLUSTER_ID, an_id

OLD, NEW, NEWEST = (letter * KEY_BYTES for letter in (b"a", b"b", b"c"))
ONE, TWO = SchedulerId(an_id(1)), SchedulerId(an_id(2))
CALL = WriteContext(RequestId(an_id(3)), 1_000.0)
SECRET = ContentRecord(ContentRef(ContentKind.SECRET, "token", digest=b"d" * 32), b"hunter2")


def sealer(*keys: bytes) -> Sealer:
    """Return a sealer with some keys."""
    return Sealer(b"".join(keys), secrets.token_bytes)


def stored(sealed_by: bytes) -> Snapshot:
    """Return a cluster of two schedulers with one secret."""
    records = (SchedulerRecord(ONE, "10.0.0.1:1"), SchedulerRecord(TWO, "10.0.0.2:1"))
    return Snapshot(
        ClusterRecord(CLUSTER_ID),
        StoreRevision(5),
        schedulers={each.scheduler_id: each for each in records},
        sealed_by={"secret": key_number(sealed_by)},
    )


def told(snapshot: Snapshot, *holders: SchedulerId) -> Snapshot:
    """Let schedulers say that they have the newest key in their file."""
    assert snapshot.sealing is not None
    return replace(snapshot, sealing=replace(snapshot.sealing, holders=holders))


def test_secrets_stay_readable_after_each_rotation_step() -> None:
    """Whatever a scheduler had in its file at a power cut, it opens what was sealed until then."""
    by_old, by_new = sealer(OLD).seal(SECRET), sealer(NEW).seal(SECRET)
    made = rotate_key(stored(OLD), sealer(OLD), NEW, CALL).snapshot_after
    assert made.sealing is not None
    for file in (OLD, OLD + NEW):
        assert resolve_keys(made.sealing, file) == OLD + NEW
    assert schedulers_missing_key(made) == ("10.0.0.1:1", "10.0.0.2:1")
    assert activate_newest_key(told(made, ONE)) is None

    record = activate_newest_key(told(made, TWO, ONE))
    assert record is not None
    for file in (OLD, OLD + NEW, NEW + OLD):
        found = sealer(resolve_keys(record, file))
        assert found.keys == NEW + OLD
        assert found.unseal(by_old).content == found.unseal(by_new).content == b"hunter2"
    sealing = replace(made, sealing=record)
    assert values_with_old_key(sealing, record) == ("secret",)
    with pytest.raises(
        FailedPrecondition, match="1 values are still encrypted with an older key, such as secret"
    ):
        retire_old_keys(sealing, sealer(NEW, OLD))

    last = retire_old_keys(
        replace(sealing, sealed_by={"secret": key_number(NEW)}), sealer(NEW, OLD)
    ).snapshot_after
    assert last.sealing is not None
    for file in (NEW + OLD, NEW):
        assert resolve_keys(last.sealing, file) == NEW
    with pytest.raises(FailedPrecondition, match="while this scheduler was down"):
        resolve_keys(last.sealing, OLD)


def test_a_manually_replaced_key_leaves_values_to_reencrypt() -> None:
    """The first in the file counts; nothing is in the store about it."""
    record = initial_sealing_record(sealer(NEW, OLD))
    assert values_with_old_key(stored(OLD), record) == ("secret",)
    assert (
        values_with_old_key(stored(NEW), record)
        == values_with_old_key(stored(NEWEST), record)
        == ()
    )


def test_a_scheduler_that_missed_rotations_decrypts_the_key_chain() -> None:
    """Each key is sealed with the one before it."""
    made = rotate_key(stored(OLD), sealer(OLD), NEW, CALL).snapshot_after
    record = activate_newest_key(told(made, ONE, TWO))
    made = rotate_key(replace(made, sealing=record), sealer(NEW, OLD), NEWEST, CALL).snapshot_after
    record = activate_newest_key(told(made, ONE, TWO))
    assert record is not None
    assert resolve_keys(record, OLD) == NEWEST + NEW + OLD


def test_rotating_or_retiring_keys_is_refused_until_the_last_rotation_is_active() -> None:
    """Else a scheduler could be left without a key that is needed."""
    made = rotate_key(stored(OLD), sealer(OLD), NEW, CALL).snapshot_after
    for snapshot, said in (
        (made, "have not stored the new key yet: 10.0.0.1:1, 10.0.0.2:1"),
        (told(made, ONE, TWO), "not in use yet"),
    ):
        with pytest.raises(FailedPrecondition, match=said):
            rotate_key(snapshot, sealer(OLD, NEW), NEWEST, CALL)
        with pytest.raises(FailedPrecondition, match=said):
            retire_old_keys(snapshot, sealer(OLD, NEW))


def test_retiring_the_old_key_is_refused_while_a_manager_is_offline() -> None:
    """It would come back with that one alone, and could open nothing."""
    made = rotate_key(stored(OLD), sealer(OLD), NEW, CALL).snapshot_after
    record = activate_newest_key(told(made, ONE, TWO))
    sealing = replace(made, sealing=record, sealed_by={"secret": key_number(NEW)})
    with pytest.raises(FailedPrecondition, match=r"no scheduler is running on 10\.0\.0\.3, "):
        retire_old_keys(sealing, sealer(NEW, OLD), ["10.0.0.1", "10.0.0.3", "10.0.0.2"])
    last = retire_old_keys(
        sealing, sealer(NEW, OLD), ["10.0.0.1", "10.0.0.2"]
    ).snapshot_after.sealing
    assert last is not None
    assert len(last.keys) == 1


def test_rotation_is_refused_without_a_secrets_key() -> None:
    """It says where to read on."""
    with pytest.raises(FailedPrecondition, match="no secrets key"):
        rotate_key(stored(OLD), Sealer(), NEW, CALL)
