"""A cluster with its own CA is bootstrapped once, even across failures."""

from __future__ import annotations

import secrets

import pytest

from dray.access.authority import CertificateAuthority
from dray.clock import SystemClock
from dray.errors import FailedPrecondition
from dray.scheduler.setup.bootstrap import bootstrap_in_store
from dray.scheduler.setup.init import IpRanges
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer

NOW_S = SystemClock().unix_s()


async def test_bootstrap_is_idempotent(new_store):
    """A second try finds the first one's cluster; without its key nobody opens the authority."""
    store, storage = new_store(), CertificateAuthority.new(NOW_S)
    sealer = Sealer(b"k" * KEY_BYTES, secrets.token_bytes)
    try:
        first = await bootstrap_in_store(store, sealer, storage, "admin", IpRanges(), NOW_S)
        again = await bootstrap_in_store(store, sealer, storage, "admin", IpRanges(), NOW_S)
        assert again.cluster == first.cluster
        assert again.authority.pem == first.authority.pem
        other = Sealer(b"o" * KEY_BYTES, secrets.token_bytes)
        with pytest.raises(FailedPrecondition):
            await bootstrap_in_store(store, other, storage, "admin", IpRanges(), NOW_S)
    finally:
        await store.close()
