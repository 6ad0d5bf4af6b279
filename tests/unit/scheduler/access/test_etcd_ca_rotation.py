"""etcd's authority is replaced only as far as every manager follows, one restart after another."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.access.authority import CertificateAuthority
from dray.errors import FailedPrecondition
from dray.model import ClusterRecord, StoreRevision
from dray.names import RequestId, SchedulerId
from dray.scheduler.access.core.etcd_ca_rotation import (
    EtcdTlsState,
    etcd_ca_ids,
    is_next_to_restart,
    managers_on_old_ca,
)
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.credentials.core import rotation
from dray.scheduler.store.core.keys import CA_KEY
from dray.scheduler.store.core.records import AuthorityRecord, SchedulerRecord, SigningKey
from dray.scheduler.store.core.snapshot import Snapshot
from tests.support.builders import CLUSTER_ID, an_id

OF_CLUSTER, OLD, NEW = (SigningKey(CertificateAuthority.new(0.0).pem) for _ in range(3))
IDS = [SchedulerId(an_id(number)) for number in (1, 2, 3)]
ADDRESSES = tuple(f"192.0.2.{number}:7400" for number in (1, 2, 3))
OLD_ID, NEW_ID = (etcd_ca_ids(AuthorityRecord(store=(each,)))[0] for each in (OLD, NEW))
CALL = WriteContext(RequestId(an_id(9)), 1_000.0)


def stored(*held: EtcdTlsState | None) -> Snapshot:
    """Return a cluster whose managers say what their etcd has; None: they are an older release."""
    entries = [
        SchedulerRecord(each, address) for each, address in zip(IDS, ADDRESSES, strict=False)
    ]
    told = [
        entry if own is None else own.apply_to_record(entry)
        for entry, own in zip(entries, held, strict=False)
    ]
    return Snapshot(
        ClusterRecord(CLUSTER_ID),
        StoreRevision(5),
        authority=AuthorityRecord((OF_CLUSTER,), (OLD,)),
        schedulers={each.scheduler_id: each for each in told},
        mod_revisions={CA_KEY: StoreRevision(5)},
    )


def replaced(snapshot: Snapshot) -> Snapshot:
    """Return the cluster with a new authority of both kinds."""
    return rotation.add_signing_ca(snapshot, OF_CLUSTER, NEW, CALL).snapshot_after


def saying(snapshot: Snapshot, *held: EtcdTlsState) -> Snapshot:
    """Let managers say something else."""
    return replace(snapshot, schedulers=stored(*held).schedulers)


def test_the_old_ca_retires_when_every_manager_uses_the_new_one() -> None:
    """A server that is away would not be let in again; people may want that all the same."""
    old, new = EtcdTlsState(OLD_ID, (OLD_ID,)), EtcdTlsState(NEW_ID, (OLD_ID,))
    made = replaced(stored(old, old, old))
    assert made.authority is not None
    assert made.authority.store == (NEW, OLD)
    assert managers_on_old_ca(made) == ADDRESSES
    late = saying(made, new, old, new)
    with pytest.raises(FailedPrecondition, match=ADDRESSES[1]):
        rotation.retire_old_cas(late, {}, CALL, caller="", force=False)
    ready = saying(made, new, new, new)
    assert managers_on_old_ca(ready) == ()
    with pytest.raises(FailedPrecondition, match=r"192\.0\.2\.9:7404"):
        rotation.retire_old_cas(ready, {}, CALL, caller="", away=("192.0.2.9:7404",), force=False)
    for snapshot in (ready, late):
        last = rotation.retire_old_cas(snapshot, {}, CALL, caller="", force=True).snapshot_after
        assert last.authority == AuthorityRecord((OF_CLUSTER,), (NEW,))


def test_etcd_servers_restart_one_at_a_time() -> None:
    """None does before the old authority ends, nor while one before it has not come back."""
    old, new = EtcdTlsState(NEW_ID, (OLD_ID,)), EtcdTlsState(NEW_ID, (NEW_ID,))
    made = replaced(stored(old, old, old))
    assert not any(is_next_to_restart(made, each) for each in IDS)
    last = rotation.retire_old_cas(made, {}, CALL, caller="", force=False).snapshot_after

    def turns(*held: EtcdTlsState) -> list[bool]:
        return [is_next_to_restart(saying(last, *held), each) for each in IDS]

    assert turns(old, old, old) == [True, False, False]
    assert turns(new, old, old) == [False, True, False]
    assert turns(new, EtcdTlsState("", ()), old) == [False, False, False], "it is just starting"
    assert turns(new, new, old) == [False, False, True]
    assert turns(new, new, new) == [False, False, False]


def test_the_etcd_ca_is_not_rotated_while_a_manager_runs_an_older_release() -> None:
    """That of machines and people is replaced all the same, and the reply names them."""
    draft = rotation.add_signing_ca(
        stored(EtcdTlsState(OLD_ID, (OLD_ID,)), None), OF_CLUSTER, NEW, CALL
    )
    assert draft.snapshot_after.authority == AuthorityRecord((OF_CLUSTER, OF_CLUSTER), (OLD,))
    assert draft.reply.managers == (ADDRESSES[1],)


def test_the_etcd_ca_is_not_rotated_while_servers_still_trust_a_retired_ca() -> None:
    """What it signs is endorsed by stored ones alone, and such a server trusts none of them."""
    waiting, done = EtcdTlsState(NEW_ID, (OLD_ID,)), EtcdTlsState(NEW_ID, (NEW_ID,))
    made = replaced(stored(waiting, waiting, waiting))
    last = rotation.retire_old_cas(made, {}, CALL, caller="", force=True).snapshot_after
    newest = SigningKey(CertificateAuthority.new(0.0).pem)
    for held, hindered in (
        ((waiting, waiting, waiting), ADDRESSES),
        ((done, waiting, done), ADDRESSES[1:2]),
        ((done, done, done), ()),
    ):
        draft = rotation.add_signing_ca(saying(last, *held), OF_CLUSTER, newest, CALL)
        assert draft.reply.managers == hindered
        assert draft.snapshot_after.authority is not None
        assert draft.snapshot_after.authority.store == ((NEW,) if hindered else (newest, NEW))
