"""Migrates a cluster from external etcd to managed etcd, giving it a CA (`dray secure`).

    notify nodes ─▶ close the old store ─▶ copy, encrypting secrets ─▶ bootstrap CA and first user

A scheduler exits when the cluster record is missing, so nothing writes to the old etcd during the
copy. Any failure before the last step restores that record, and the cluster continues unchanged.
Nodes need no scheduler meanwhile.
"""

from __future__ import annotations

import asyncio
import dataclasses
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from dray.access.authority import CertificateAuthority
from dray.access.token import Token, compute_token_id
from dray.addresses import HostPort
from dray.clock import Clock, SystemClock
from dray.errors import DrayError, FailedPrecondition
from dray.model import Assignment, ClusterRecord, Epoch, StoreRevision
from dray.scheduler.settings import SchedulerSettings
from dray.scheduler.setup.bootstrap import (
    BootstrappedCluster,
    BootstrapRecords,
    read_bootstrapped_cluster,
    write_bootstrap_records,
)
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import (
    CLUSTER_KEY,
    GOSSIP_KEYRING_KEY,
    KEY_ROOT,
    LEADER_KEY,
    MIGRATED_MARKER_KEY,
    MIGRATION_TARGET_KEY,
    KeyKind,
    parse_key,
    prefix_of,
)
from dray.scheduler.store.core.records import (
    KeyringRecord,
    MoveRecord,
    SchedulerRecord,
    StagedRecord,
    StagedWrite,
    TokenRecord,
)
from dray.scheduler.store.core.sealing import NO_SEALER, SealedRecord, Sealer, read_keys
from dray.scheduler.store.etcd import EtcdCredentials, EtcdStore
from dray.scheduler.store.interface import (
    TXN_BYTES_MAX,
    TXN_KEYS_MAX,
    Committed,
    Compare,
    CompareField,
    Delete,
    Item,
    Operation,
    Put,
    Store,
    Txn,
)
from dray.tls import Tls, TlsFiles, read_authority
from dray.utils.polling import poll
from dray.views import JoinToken, TokenKind

REJOIN_TOKEN_TTL_S: Final = 3_600.0  # long enough for a node that is rebooting
ANNOUNCE_TIMEOUT_S: Final = 60.0  # after an interrupted attempt, schedulers must start first
SCHEDULER_EXIT_TIMEOUT_S: Final = 30.0  # long enough for a killed scheduler's lease to expire
STORE_POLL_INTERVAL_S: Final = 0.1
_WRITE_OVERHEAD_BYTES: Final = 1_024  # of a write beside its value
# These records belong to running schedulers or to the replaced secrets keys, or are recreated.
_SKIPPED_KINDS: Final = frozenset(
    {
        KeyKind.CLUSTER,
        KeyKind.KEYRING,
        KeyKind.LEADER,
        KeyKind.SCHEDULER,
        KeyKind.REQUEST,
        KeyKind.SEALING_KEYS,
        KeyKind.MIGRATION_TARGET,
    }
)


@dataclass(frozen=True, slots=True)
class MigrationTarget:
    """The destination of a migration.

    Attributes:
        etcd_address: Address of the new etcd.
        scheduler_address: Address of the new scheduler.
        secrets_key: Encrypts secrets and the private keys of the CAs.
        etcd_ca: The CA for the new etcd's members.
        admin_name: Name of the first user.
    """

    etcd_address: HostPort
    tls: Tls
    scheduler_address: HostPort
    secrets_key: bytes
    etcd_ca: CertificateAuthority
    admin_name: str


async def migrate_cluster(
    settings: SchedulerSettings, target: MigrationTarget
) -> BootstrappedCluster:
    """Migrate a scheduler's cluster, completing an interrupted earlier attempt if there is one.

    Raises:
        FailedPrecondition: There is no cluster, no scheduler leads, or one does not stop.
        DrayError: Those of both stores.
    """
    sealer = Sealer(target.secrets_key, secrets.token_bytes)
    clock = SystemClock()
    new = EtcdStore([target.etcd_address], target.tls)
    try:
        if (await new.get(CLUSTER_KEY)).item is not None:
            return await read_bootstrapped_cluster(new, sealer)
        old_sealer = NO_SEALER
        if settings.secrets_key is not None:  # read early: a systemd credential goes with its unit
            old_sealer = Sealer(await asyncio.to_thread(read_keys, settings.secrets_key))
        old = _open_old_store(settings)
        try:
            return await migrate_between_stores(
                MigrationStores(old, old_sealer, new, sealer), target, clock
            )
        finally:
            await old.close()
    finally:
        await new.close()


def _open_old_store(settings: SchedulerSettings) -> EtcdStore:
    tls = None
    if settings.etcd_ca is not None:
        tls = read_authority(settings.etcd_ca)
        if settings.etcd_cert is not None and settings.etcd_key is not None:
            tls = TlsFiles(settings.etcd_cert, settings.etcd_key, settings.etcd_ca).read()
    password = settings.etcd_password.get_secret_value()
    login = EtcdCredentials(settings.etcd_user, password) if settings.etcd_user else None
    addresses = [url.address for url in settings.etcd]
    return EtcdStore(addresses, tls, insecure=settings.insecure, login=login)


@dataclass(frozen=True, slots=True)
class MigrationStores:
    """The old and new stores, with the keys that decrypt and encrypt their secrets."""

    old: Store
    old_sealer: Sealer
    new: Store
    new_sealer: Sealer


async def migrate_between_stores(
    stores: MigrationStores, target: MigrationTarget, clock: Clock
) -> BootstrappedCluster:
    """Migrate a cluster between two stores, replacing the contents of the new one.

    Raises:
        DrayError: The cluster continues in the old store, unless the message says otherwise.
    """
    now_unix_s = clock.unix_s()
    authority = CertificateAuthority.new(now_unix_s)
    worker, manager = (Token.new(authority.key.public_key()) for _ in range(2))
    await reopen_old_store(stores.old)  # undo an interrupted attempt
    await _announce_to_nodes(
        stores.old, MoveRecord(str(target.scheduler_address), worker.text, manager.text), clock
    )
    try:
        await close_old_store(stores.old, clock)
        cluster, keyring = await copy_records(stores)
        tokens = (
            _token_record(worker, TokenKind.WORKER, target.admin_name, now_unix_s),
            _token_record(manager, TokenKind.MANAGER, target.admin_name, now_unix_s),
        )
        records = BootstrapRecords(
            cluster, keyring, authority, target.etcd_ca, target.admin_name, tokens
        )
        return await write_bootstrap_records(stores.new, stores.new_sealer, records, now_unix_s)
    except BaseException:
        await asyncio.shield(_roll_back(stores))
        raise


def _token_record(token: Token, kind: TokenKind, admin: str, now_unix_s: float) -> TokenRecord:
    token_ca = token.derive_ca(now_unix_s)
    join_token = JoinToken(
        compute_token_id(token_ca.key.public_key()),
        kind,
        created_unix_s=now_unix_s,
        expires_unix_s=now_unix_s + REJOIN_TOKEN_TTL_S,
        created_by=admin,
        is_for_migration=True,
    )
    return TokenRecord(join_token, token_ca.pem)


async def _announce_to_nodes(store: Store, record: MoveRecord, clock: Clock) -> None:
    """Have the leader send the new address and join tokens to all nodes, and wait for it.

    Raises:
        FailedPrecondition: No leader does. Nothing has changed.
    """
    await store.commit(Txn((), (Put(MIGRATION_TARGET_KEY, encode(record)),)))
    async for _ in poll(clock, STORE_POLL_INTERVAL_S, ANNOUNCE_TIMEOUT_S):
        if (await store.get(MIGRATION_TARGET_KEY)).item is None:
            return
    await store.commit(Txn((), (Delete(MIGRATION_TARGET_KEY),)))
    raise FailedPrecondition(
        "the nodes cannot be notified: no scheduler leads", hint="see `dray status`"
    )


async def _roll_back(stores: MigrationStores) -> None:
    """Make the old store the cluster's only store again."""
    try:
        await stores.new.commit(Txn((), (Delete(CLUSTER_KEY),)))
        await reopen_old_store(stores.old)
    except DrayError as error:
        raise FailedPrecondition(
            f"the cluster is in neither etcd now, and no scheduler runs: {error.message}",
            hint="containers keep running; run the command again once both can be reached",
        ) from error


async def close_old_store(store: Store, clock: Clock) -> None:
    """Remove the cluster record, and wait until all schedulers have exited.

    Raises:
        FailedPrecondition: There is no cluster, or a scheduler goes on: then the record is back.
        DrayError: Those of the store.
    """
    item = (await store.get(CLUSTER_KEY)).item
    if item is None:
        if (await store.get(MIGRATED_MARKER_KEY)).item is None:
            raise FailedPrecondition("there is no cluster in the scheduler's etcd")
        return  # closed by an earlier attempt
    compare = Compare(CLUSTER_KEY, CompareField.MOD_REVISION, item.mod_revision)
    writes = (Put(MIGRATED_MARKER_KEY, item.value), Delete(CLUSTER_KEY), Delete(LEADER_KEY))
    outcome = await store.commit(Txn((compare,), writes))
    if not isinstance(outcome, Committed):
        raise FailedPrecondition("the cluster was changed at the same time", hint="run it again")
    async for _ in poll(clock, STORE_POLL_INTERVAL_S, SCHEDULER_EXIT_TIMEOUT_S):
        if not (running := await _running_schedulers(store, outcome.revision)):
            return
    await reopen_old_store(store)
    raise FailedPrecondition(
        f"the scheduler at {running[0]} does not stop", hint="see its log, then run it again"
    )


async def _running_schedulers(store: Store, closed: StoreRevision) -> list[str]:
    """Return the addresses of the schedulers that have run since before the cluster was closed.

    Those that were started again since then have read nothing, and so write nothing.
    """
    listing = await store.list(prefix_of(KeyKind.SCHEDULER))
    return [
        decode_as(item, SchedulerRecord).address
        for item in listing.items
        if item.create_revision < closed
    ]


async def reopen_old_store(store: Store) -> None:
    """Restore the cluster record if `close_old_store` removed it, so schedulers can start.

    Raises:
        DrayError: Those of the store.
    """
    item = (await store.get(MIGRATED_MARKER_KEY)).item
    if item is not None:
        absent = Compare(CLUSTER_KEY, CompareField.CREATE_REVISION, StoreRevision(0))
        await store.commit(
            Txn((absent,), (Put(CLUSTER_KEY, item.value), Delete(MIGRATED_MARKER_KEY)))
        )


async def copy_records(stores: MigrationStores) -> tuple[ClusterRecord, KeyringRecord]:
    """Copy everything except the cluster record and the keyring; return those two.

    The cluster's generation is raised, since the new store counts revisions anew: nodes follow its
    leader whatever they have seen.

    Raises:
        FailedPrecondition: The old store holds no closed cluster.
        DrayError: Those of both stores.
    """
    old, new = stores.old, stores.new
    leftovers = (await new.list(KEY_ROOT)).items  # of an earlier attempt
    await _commit_in_batches(new, (Delete(item.key) for item in leftovers))
    listing = await old.list(KEY_ROOT)
    items = {item.key: item for item in listing.items}
    if MIGRATED_MARKER_KEY not in items or GOSSIP_KEYRING_KEY not in items:
        raise FailedPrecondition("there is no cluster in the scheduler's etcd")
    cluster = decode_as(items[MIGRATED_MARKER_KEY], ClusterRecord)
    keyring = decode_as(items[GOSSIP_KEYRING_KEY], KeyringRecord)
    generation = cluster.generation + 1
    await _commit_in_batches(
        new,
        (
            Put(item.key, _convert_value(item, stores, generation))
            for item in listing.items
            if item.key != MIGRATED_MARKER_KEY and not _is_skipped(item.key)
        ),
    )
    return dataclasses.replace(cluster, generation=generation), keyring


def _is_skipped(key: str) -> bool:
    parsed = parse_key(key)
    return parsed is not None and parsed.kind in _SKIPPED_KINDS


def _convert_value(item: Item, stores: MigrationStores, generation: int) -> bytes:
    """Convert a value for the new store; an unreadable value is copied unchanged.

    Secrets are re-encrypted. Assignments get the new generation, because revisions restart in the
    new store and a node rejects a revision lower than one that it has seen.
    """
    parsed = parse_key(item.key)
    kind = None if parsed is None else parsed.kind
    try:
        if kind is not None and kind.is_sealed:
            record: SealedRecord = decode_as(item, kind.record_class)
            return encode(stores.new_sealer.seal(stores.old_sealer.unseal(record)))
        if kind is KeyKind.ASSIGNMENT:
            assignment = decode_as(item, Assignment)
            return encode(dataclasses.replace(assignment, epoch=Epoch(generation, 0)))
        if kind is KeyKind.STAGED_CHANGE:
            writes = tuple(
                _convert_staged_write(write, item, stores, generation)
                for write in decode_as(item, StagedRecord).writes
            )
            return encode(StagedRecord(writes))
    except DrayError:  # one damaged record must not stop the migration
        pass
    return item.value


def _convert_staged_write(
    write: StagedWrite, item: Item, stores: MigrationStores, generation: int
) -> StagedWrite:
    if write.value is None:
        return write
    as_item = dataclasses.replace(item, key=write.key, value=write.value)
    return dataclasses.replace(write, value=_convert_value(as_item, stores, generation))


async def _commit_in_batches(store: Store, operations: Iterable[Operation]) -> None:
    """Commit operations in as few transactions as etcd's limits allow."""
    batch: list[Operation] = []
    size_bytes = 0
    for operation in operations:
        operation_bytes = _WRITE_OVERHEAD_BYTES + (
            len(operation.value) if isinstance(operation, Put) else 0
        )
        if batch and (len(batch) == TXN_KEYS_MAX or size_bytes + operation_bytes > TXN_BYTES_MAX):
            await store.commit(Txn((), tuple(batch)))
            batch, size_bytes = [], 0
        batch.append(operation)
        size_bytes += operation_bytes
    if batch:
        await store.commit(Txn((), tuple(batch)))
