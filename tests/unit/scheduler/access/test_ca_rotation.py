"""Which authority signs, and when the older ones may go."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.access.authority import CertificateAuthority
from dray.errors import FailedPrecondition
from dray.model import ClusterRecord, StoreRevision
from dray.names import RequestId
from dray.scheduler.access.core.ca_rotation import active_cas, find_old_ca_dependents
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.credentials.core import rotation
from dray.scheduler.store.core.keys import CA_KEY
from dray.scheduler.store.core.records import AuthorityRecord, SigningKey
from dray.scheduler.store.core.snapshot import Snapshot
from tests.support.builders import CLUSTER_ID, an_id

FIRST = SigningKey(CertificateAuthority.new(0.0).pem)
OF_STORE = SigningKey(CertificateAuthority.new(0.0).pem)
SECOND = SigningKey(CertificateAuthority.new(0.0).pem, created_unix_s=1_000.0)


def at(now_unix_s: float) -> WriteContext:
    """Return a call at some time."""
    return WriteContext(RequestId(an_id(3)), now_unix_s)


def stored() -> Snapshot:
    """Return a cluster with one authority."""
    return Snapshot(
        ClusterRecord(CLUSTER_ID),
        StoreRevision(5),
        authority=AuthorityRecord((FIRST,)),
        mod_revisions={CA_KEY: StoreRevision(5)},
    )


def test_a_new_ca_starts_signing_after_a_propagation_delay() -> None:
    """Until then it is accepted already; the first one of a cluster signs at once."""
    made = rotation.add_signing_ca(stored(), SECOND, OF_STORE, at(1_000.0)).snapshot_after
    assert made.authority is not None
    assert made.authority.cluster == (SECOND, FIRST)
    assert active_cas(made.authority, 1_009.0) == (FIRST,)
    assert active_cas(made.authority, 1_010.0) == (SECOND, FIRST)
    assert active_cas(AuthorityRecord((SECOND,)), 0.0) == (SECOND,)
    assert find_old_ca_dependents(made, {}, 1_009.0) == find_old_ca_dependents(
        stored(), {}, 1_010.0
    )


def test_older_cas_retire_only_once_the_new_one_signs() -> None:
    """Not before, whatever is asked for; repeating it is harmless."""
    made = rotation.add_signing_ca(stored(), SECOND, OF_STORE, at(1_000.0)).snapshot_after
    with pytest.raises(FailedPrecondition, match="does not sign yet") as early:
        rotation.retire_old_cas(made, {}, at(1_009.0), caller="", force=True)
    assert early.value.retryable
    last = rotation.retire_old_cas(made, {}, at(1_010.0), caller="", force=False).snapshot_after
    assert last.authority == AuthorityRecord((SECOND,))
    assert (
        rotation.retire_old_cas(last, {}, at(1_011.0), caller="", force=False).snapshot_after
        == last
    )


def test_more_than_eight_cas_are_refused() -> None:
    """Each one is checked at every handshake."""
    many = replace(stored(), authority=AuthorityRecord((FIRST,) * 8))
    with pytest.raises(FailedPrecondition, match="8 CAs already"):
        rotation.add_signing_ca(many, SECOND, OF_STORE, at(1_000.0))
