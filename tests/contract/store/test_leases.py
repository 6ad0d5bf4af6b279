"""Keys go away with their lease, and only then."""

from __future__ import annotations

import asyncio

import pytest

from dray.scheduler.store.interface import Change, LeaseId, LeaseLost, Put, RevisionChanges
from tests.contract.store.store_harness import EtcdRig, Rig, commit, following

TTL_S = 2  # etcd's smallest
EXPIRING_S = 6  # a shorter lease could expire between two renewals on a busy machine
RENEWAL_INTERVAL_S = 0.25
LONG_S = 600


async def test_ttl_is_at_least_what_was_asked(rig: Rig) -> None:
    """The store may lengthen a lease, never shorten it, and renewing tells."""
    async with rig.store() as store:
        for ttl_s in (1, LONG_S):
            lease = await store.grant_lease(ttl_s)
            assert ttl_s <= await store.renew_lease(lease) <= ttl_s + TTL_S
            await store.revoke_lease(lease)


async def test_an_item_has_its_lease_id_until_it_is_rewritten_without_the_lease(rig: Rig) -> None:
    """Who holds a key can be seen; a rewrite without the lease takes it off."""
    async with rig.store() as store:
        lease = await store.grant_lease(LONG_S)
        assert lease != LeaseId(0)
        await commit(store, Put(rig.key("a"), b"", lease))
        item = (await store.get(rig.key("a"))).item
        assert item is not None
        assert item.lease == lease
        await commit(store, rig.put("a"))
        await store.revoke_lease(lease)
        item = (await store.get(rig.key("a"))).item
        assert item is not None
        assert item.lease == LeaseId(0)


async def test_revoking_a_lease_deletes_its_keys_in_one_revision(rig: Rig) -> None:
    """Exactly its own keys, in the order of the keys, seen by a watch as deletes."""
    async with rig.store() as store:
        lease, other = await store.grant_lease(LONG_S), await store.grant_lease(LONG_S)
        await commit(store, *(Put(rig.key(name), b"", lease) for name in ("c", "a", "moved")))
        await commit(store, Put(rig.key("moved"), b"", other), rig.put("free"))
        last = await commit(store, Put(rig.key("b"), b"", lease))
        async with store.watch(rig.prefix, after=last) as watch:
            await store.revoke_lease(lease)
            deleted = tuple(Change(rig.key(name), None) for name in ("a", "b", "c"))
            changes = await following(watch)
            assert changes.changes == deleted
            assert changes.revision > last
        assert rig.names((await store.list(rig.prefix)).items) == ["free", "moved"]
        await store.revoke_lease(other)


async def test_a_missing_lease_can_be_revoked_but_not_renewed(rig: Rig) -> None:
    """Revoking it is no error, renewing it says that it is lost."""
    async with rig.store() as store:
        lease = await store.grant_lease(LONG_S)
        await store.revoke_lease(lease)
        await store.revoke_lease(lease)
        with pytest.raises(LeaseLost):
            await store.renew_lease(lease)


async def test_revoking_a_lease_without_keys_creates_no_revision(rig: Rig) -> None:
    """Also when it had keys that were deleted before."""
    async with rig.store() as store:
        lease = await store.grant_lease(LONG_S)
        await commit(store, Put(rig.key("a"), b"", lease))
        revision = await commit(store, rig.delete("a"))
        await store.revoke_lease(lease)
        assert (await store.get(rig.key("a"))).revision == revision


async def test_a_lease_expires_after_its_ttl_unless_it_is_renewed(rig: Rig) -> None:
    """Another client's watch sees its keys deleted. Renewals of an older one touch no key."""
    async with rig.store() as store, rig.store() as other:
        renewed = await store.grant_lease(EXPIRING_S)
        granted_s = rig.clock.monotonic_s()
        lease = await store.grant_lease(EXPIRING_S)
        leases = {"a": lease, "b": lease, "kept": renewed}
        last = await commit(store, *(Put(rig.key(name), b"", leases[name]) for name in leases))
        async with other.watch(rig.prefix, after=last) as watch:
            waiting = asyncio.create_task(following(watch))
            while not waiting.done():
                await rig.pass_time(RENEWAL_INTERVAL_S)
                assert await store.renew_lease(renewed) >= EXPIRING_S
        elapsed_s = rig.clock.monotonic_s() - granted_s
        assert elapsed_s >= EXPIRING_S
        assert isinstance(rig, EtcdRig) or elapsed_s < 1.5 * EXPIRING_S
        deleted = tuple(Change(rig.key(name), None) for name in ("a", "b"))
        assert waiting.result() == RevisionChanges(last + 1, deleted)
        assert await store.renew_lease(renewed) >= EXPIRING_S
        listing = await store.list(rig.prefix)
        assert (rig.names(listing.items), listing.revision) == (["kept"], last + 1)
        await store.revoke_lease(renewed)
        with pytest.raises(LeaseLost):
            await store.renew_lease(lease)


async def test_a_lease_outlives_its_client_and_another_client_can_renew_it(rig: Rig) -> None:
    """A lease belongs to who knows its id, not to a connection: closing one does not end it."""
    async with rig.store() as other:
        async with rig.store() as store:
            lease = await store.grant_lease(LONG_S)
            await commit(store, Put(rig.key("a"), b"", lease))
        assert await other.renew_lease(lease) >= LONG_S
        assert (await other.get(rig.key("a"))).item is not None
        await other.revoke_lease(lease)
