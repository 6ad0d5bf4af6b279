"""A manager that has just joined counts, although the store's client does not know it yet."""

from __future__ import annotations

from functools import partial

import pytest

from dray.access.authority import CertificateAuthority
from dray.clock import SystemClock
from dray.errors import FailedPrecondition
from dray.model import StoreRevision
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.interface import StoreMember, StoreStatus
from tests.contract.client import rig
from tests.contract.client.certificate_issuing import renewed, signing, user

NEW = "192.0.2.9"


@pytest.fixture(name="authority")
def _authority(monkeypatch):
    """Let etcd be dray's own, and name a silent server when it is asked."""

    async def current_status():
        return StoreStatus((StoreMember(f"{NEW}:7404", healthy=False),), StoreRevision(1))

    async def remove_member(name, dry_run):
        pytest.fail(f"{name} is removed")

    own = partial(
        SchedulerEnvironment, remove_etcd_member=remove_member, etcd_members_status=current_status
    )
    monkeypatch.setattr(rig, "SchedulerEnvironment", own)
    return CertificateAuthority.new(SystemClock().unix_s())


async def test_retiring_the_old_secrets_key_is_refused_because_of_a_new_manager(authority):
    """The new manager may have no other."""
    async with (
        rig.cluster(authority=authority) as made,
        made.client(tls=user(authority, "root")) as client,
    ):
        with pytest.raises(FailedPrecondition, match=NEW):
            await client.retire_secrets_keys()


async def test_retiring_the_old_ca_is_refused_because_of_a_new_manager(authority):
    """The new manager's etcd may show a certificate of it."""
    async with rig.cluster(authority=authority) as made:
        made.lead()
        async with made.client(tls=user(authority, "root")) as client:
            await client.replace_authority()
            await signing(made)
            await renewed(client)
            with pytest.raises(FailedPrecondition, match=NEW):
                await client.retire_authorities()
