"""A cluster goes to another etcd whole, or stays where it was."""

import asyncio
import secrets

import pytest

from dray.access.authority import CertificateAuthority
from dray.access.token import Token
from dray.addresses import HostPort
from dray.clock import ManualClock
from dray.errors import FailedPrecondition, Unavailable
from dray.model import (
    Assignment,
    ClusterRecord,
    ContentKind,
    ContentRef,
    Epoch,
    GossipKey,
    StoreRevision,
)
from dray.names import ClusterId
from dray.scheduler.setup import etcd_migration
from dray.scheduler.setup.etcd_migration import (
    MigrationStores,
    MigrationTarget,
    migrate_between_stores,
)
from dray.scheduler.setup.init import IpRanges, build_cluster_records, store_new_cluster
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import (
    CA_KEY,
    CLUSTER_KEY,
    GOSSIP_KEYRING_KEY,
    KEY_ROOT,
    LEADER_KEY,
    MIGRATED_MARKER_KEY,
    MIGRATION_TARGET_KEY,
    assignment_key,
    content_key,
    node_name_key,
    scheduler_key,
    staged_change_key,
)
from dray.scheduler.store.core.records import (
    ContentRecord,
    KeyringRecord,
    MoveRecord,
    SchedulerRecord,
    StagedRecord,
    StagedWrite,
)
from dray.scheduler.store.core.sealing import KEY_BYTES, NO_SEALER, Sealer
from dray.scheduler.store.interface import Delete, Put, Txn
from dray.tls import Tls
from tests.support.builders import CountingIds, an_id, node_id
from tests.support.fakes.store import MemoryData, MemoryStore

SECRET = b"correct horse"
REF = ContentRef(ContentKind.SECRET, "password", digest=b"d" * 32)
NAME = content_key("shop", REF.kind, REF.key, REF.digest)
ASSIGNMENT = Assignment(ClusterId(an_id(3)), node_id(1), Epoch(1, 600), StoreRevision(1_700))
OLD_KEY, NEW_KEY = b"o" * KEY_BYTES, b"n" * KEY_BYTES


def a_target(clock):
    """Return where the cluster goes."""
    tls = Tls(b"", b"", b"")
    authority = CertificateAuthority.new(clock.unix_s())
    here = HostPort("192.0.2.1", 7404)
    return MigrationTarget(here, tls, HostPort("192.0.2.1", 7400), NEW_KEY, authority, "admin")


class OldCluster:
    """An old cluster with one scheduler, which ends when the cluster's record goes."""

    def __init__(self, opener=NO_SEALER, *, obeys=True):
        self.clock = ManualClock()
        stores = (MemoryStore(MemoryData(self.clock.monotonic_s)) for _ in range(2))
        self.old, self.new = stores
        self.opener = opener
        self.sealer = Sealer(NEW_KEY, secrets.token_bytes)
        self.told = None
        self.obeys = obeys

    async def fill(self):
        """Make the cluster, with a secret on its own and one in a change that is under way."""
        cluster, keyring = build_cluster_records(
            IpRanges(), ids=CountingIds(), random_bytes=bytes, now_unix_s=5.0
        )
        await store_new_cluster(self.old, cluster, keyring)
        secret = encode(self.opener.seal(ContentRecord(REF, SECRET)))
        me = SchedulerRecord(an_id(7), "192.0.2.1:7400", "0.1.0")
        values = {
            NAME: secret,
            staged_change_key(an_id(9), 0): encode(StagedRecord((StagedWrite(NAME, secret),))),
            node_name_key("n1"): node_id(1).encode(),
            scheduler_key(an_id(7)): encode(me),
            LEADER_KEY: b"somebody",
            assignment_key(node_id(1)): encode(ASSIGNMENT),
            KEY_ROOT + "later": b"of a newer release",
        }
        await self.old.commit(Txn((), tuple(Put(key, value) for key, value in values.items())))

    async def scheduler(self):
        """Do what a scheduler does: tell the nodes, and end without a cluster."""
        while True:
            notice = (await self.old.get(MIGRATION_TARGET_KEY)).item
            if notice is not None and self.obeys:
                self.told = decode_as(notice, MoveRecord)
                await self.old.commit(Txn((), (Delete(MIGRATION_TARGET_KEY),)))
            if (await self.old.get(CLUSTER_KEY)).item is None and self.obeys:
                await self.old.commit(Txn((), (Delete(scheduler_key(an_id(7))),)))
            await self.clock.sleep(0.1)

    async def move(self):
        """Move the cluster while time goes on."""
        await self.fill()
        running = asyncio.create_task(self.scheduler())
        stores = MigrationStores(self.old, self.opener, self.new, self.sealer)
        moved = asyncio.create_task(
            migrate_between_stores(stores, a_target(self.clock), self.clock)
        )
        while not moved.done():
            await self.clock.advance(1.0)
        running.cancel()
        return await moved

    async def keys(self, store):
        """Return all keys of a store."""
        return {item.key for item in (await store.list(KEY_ROOT)).items}


@pytest.mark.parametrize("key", [None, OLD_KEY])
async def test_migration_copies_all_records_and_encrypts_secrets(key):
    """Also secrets of a change that is carried out bit by bit, and what a newer release stores."""
    world = OldCluster(NO_SEALER if key is None else Sealer(key, secrets.token_bytes))
    founded = await world.move()
    assert founded.cluster.generation == ClusterRecord("").generation + 1
    found = {item.key: item for item in (await world.new.list(KEY_ROOT)).items}
    assert {CLUSTER_KEY, GOSSIP_KEYRING_KEY, CA_KEY, NAME, KEY_ROOT + "later"} <= found.keys()
    assert (
        not {LEADER_KEY, MIGRATED_MARKER_KEY, MIGRATION_TARGET_KEY, scheduler_key(an_id(7))}
        & found.keys()
    )
    assert isinstance(decode_as(found[GOSSIP_KEYRING_KEY], KeyringRecord).keys[0], GossipKey)
    assert not any(SECRET in item.value for item in found.values())
    (staged,) = decode_as(found[staged_change_key(an_id(9), 0)], StagedRecord).writes
    for value in (found[NAME].value, staged.value):
        item = type(found[NAME])(NAME, value, 1, 1)
        assert world.sealer.unseal(decode_as(item, ContentRecord)).content == SECRET


async def test_migrated_assignments_are_newer_than_those_on_nodes():
    """Each is newer than what the node has seen, though the new store's revisions are lower."""
    world = OldCluster()
    await world.move()
    moved = decode_as((await world.new.get(assignment_key(node_id(1)))).item, Assignment)
    assert moved.version > ASSIGNMENT.version
    assert moved.tasks == ASSIGNMENT.tasks


async def test_migration_gives_nodes_the_new_scheduler_and_a_token_for_the_new_ca():
    """The token that they get is of the authority that the cluster has then."""
    world = OldCluster()
    founded = await world.move()
    assert world.told.scheduler == "192.0.2.1:7400"
    token = Token.parse(world.told.token)
    assert token.ca_public_key == founded.authority.key.public_key()
    assert sum("/tokens/" in key for key in await world.keys(world.new)) == 2


async def test_a_migration_without_a_leader_aborts_and_leaves_the_cluster_intact(monkeypatch):
    """The nodes are not notified, so the cluster is not closed."""
    monkeypatch.setattr(etcd_migration, "ANNOUNCE_TIMEOUT_S", 3.0)
    world = OldCluster(obeys=False)
    with pytest.raises(FailedPrecondition, match="no scheduler leads"):
        await world.move()
    keys = await world.keys(world.old)
    assert CLUSTER_KEY in keys
    assert MIGRATION_TARGET_KEY not in keys
    assert await world.keys(world.new) == set()


async def test_a_failed_migration_leaves_the_cluster_on_the_old_etcd(monkeypatch):
    """What was written to the new etcd is no cluster, and a second try replaces it."""
    world = OldCluster()
    commit, left = world.new.commit, [1]

    async def commit_once(txn):
        if any(isinstance(each, Put) and each.key == CLUSTER_KEY for each in txn.operations):
            left.pop()
            raise Unavailable("the disk is full")
        return await commit(txn)

    monkeypatch.setattr(world.new, "commit", commit_once)
    with pytest.raises(Unavailable):
        await world.move()
    assert left == []
    assert CLUSTER_KEY in await world.keys(world.old)
    assert CLUSTER_KEY not in await world.keys(world.new)
    monkeypatch.undo()
    stores = MigrationStores(world.old, NO_SEALER, world.new, world.sealer)
    running = asyncio.create_task(world.scheduler())
    again = asyncio.create_task(migrate_between_stores(stores, a_target(world.clock), world.clock))
    while not again.done():
        await world.clock.advance(1.0)
    running.cancel()
    assert (await again).cluster.generation == 2
