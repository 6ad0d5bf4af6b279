"""Bootstraps a cluster with its own CA, for `dray init` (new) and `dray secure` (existing).

One transaction stores the cluster record, gossip keys, CAs and first user. The operation is
idempotent: a retry returns the cluster that an earlier attempt created.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass

from dray.access.authority import CertificateAuthority
from dray.addresses import HostPort
from dray.errors import AlreadyExists, AmbiguousWrite, FailedPrecondition
from dray.model import ClusterRecord, StoreRevision
from dray.names import RandomIds
from dray.scheduler.access.certificates import decrypt_ca, encrypt_ca
from dray.scheduler.setup.init import IpRanges, build_cluster_records
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import (
    CA_KEY,
    CLUSTER_KEY,
    GOSSIP_KEYRING_KEY,
    token_key,
    user_key,
)
from dray.scheduler.store.core.records import AuthorityRecord, KeyringRecord, TokenRecord
from dray.scheduler.store.core.sealing import Sealer
from dray.scheduler.store.etcd import EtcdStore
from dray.scheduler.store.interface import Committed, Compare, CompareField, Put, Store, Txn
from dray.tls import Tls
from dray.views import Role, User


@dataclass(frozen=True, slots=True)
class BootstrappedCluster:
    """A cluster, and the CA that signs its certificates."""

    cluster: ClusterRecord
    authority: CertificateAuthority


@dataclass(frozen=True, slots=True)
class BootstrapRecords:
    """The initial records of a cluster with its own CA.

    Attributes:
        keyring: The gossip keys.
        authority: The CA for nodes and users.
        etcd_ca: The CA for etcd members.
        admin_name: Name of the first user.
        tokens: Initial join tokens.
    """

    cluster: ClusterRecord
    keyring: KeyringRecord
    authority: CertificateAuthority
    etcd_ca: CertificateAuthority
    admin_name: str
    tokens: tuple[TokenRecord, ...] = ()


async def bootstrap_cluster(
    address: HostPort,
    tls: Tls,
    *,
    secrets_key: bytes,
    store_authority: CertificateAuthority,
    admin: str,
    ranges: IpRanges,
    is_encrypted: bool | None,
    now_unix_s: float,
) -> BootstrappedCluster:
    """Bootstrap a cluster in the etcd at an address, or return the existing one.

    Args:
        address: The local etcd.
        secrets_key: Encrypts the private keys of the CAs.
        store_authority: The CA for etcd members.
        admin: Name of the first user.
        is_encrypted: As for `build_cluster_records`.

    Raises:
        InvalidRequest: A range is invalid.
        FailedPrecondition: This etcd holds a cluster that has other keys.
        DrayError: The store failed.
    """
    store = EtcdStore([address], tls)
    try:
        sealer = Sealer(secrets_key, secrets.token_bytes)
        return await bootstrap_in_store(
            store, sealer, store_authority, admin, ranges, now_unix_s, is_encrypted=is_encrypted
        )
    finally:
        await store.close()


async def bootstrap_in_store(
    store: Store,
    sealer: Sealer,
    store_authority: CertificateAuthority,
    admin: str,
    ranges: IpRanges,
    now_unix_s: float,
    *,
    is_encrypted: bool | None = None,
) -> BootstrappedCluster:
    """Bootstrap a cluster in an open store; see `bootstrap_cluster`."""
    ids = RandomIds(secrets.randbits)
    cluster, keyring = build_cluster_records(
        ranges,
        ids=ids,
        random_bytes=secrets.token_bytes,
        now_unix_s=now_unix_s,
        is_encrypted=is_encrypted,
    )
    records = BootstrapRecords(
        cluster, keyring, CertificateAuthority.new(now_unix_s), store_authority, admin
    )
    return await write_bootstrap_records(store, sealer, records, now_unix_s)


async def write_bootstrap_records(
    store: Store, sealer: Sealer, beginning: BootstrapRecords, now_unix_s: float
) -> BootstrappedCluster:
    """Write a cluster's initial records, unless the store already holds a cluster.

    Raises:
        AlreadyExists: The existing cluster has no CA.
        DrayError: The store failed.
    """
    signing = (beginning.authority, beginning.etcd_ca)
    cluster_key, store_key = (encrypt_ca(ca, sealer, now_unix_s) for ca in signing)
    user = User(
        beginning.admin_name,
        Role.ADMIN,
        created_unix_s=now_unix_s,
        valid_from_unix_s=now_unix_s,
        certified_unix_s=now_unix_s,
    )
    values = {
        CLUSTER_KEY: encode(beginning.cluster),
        GOSSIP_KEYRING_KEY: encode(beginning.keyring),
        CA_KEY: encode(AuthorityRecord((cluster_key,), (store_key,))),
        user_key(user.name): encode(user),
        **{token_key(entry.token.token_id): encode(entry) for entry in beginning.tokens},
    }
    txn = Txn(
        tuple(Compare(key, CompareField.CREATE_REVISION, StoreRevision(0)) for key in values),
        tuple(Put(key, value) for key, value in values.items()),
    )
    try:
        if isinstance(await store.commit(txn), Committed):
            return BootstrappedCluster(beginning.cluster, beginning.authority)
    except AmbiguousWrite:
        pass  # the store is read below
    return await read_bootstrapped_cluster(store, sealer)


async def read_bootstrapped_cluster(store: Store, sealer: Sealer) -> BootstrappedCluster:
    """Return the cluster that a store already holds.

    Raises:
        FailedPrecondition: It holds none, or one that has other keys.
        AlreadyExists: The cluster has no CA.
        DrayError: The store failed.
    """
    cluster = (await store.get(CLUSTER_KEY)).item
    if cluster is None:
        raise FailedPrecondition("the cluster was not written", hint="run it again")
    authority = (await store.get(CA_KEY)).item
    if authority is None:
        raise AlreadyExists("this etcd already holds a cluster, and it has no CA")
    record = decode_as(authority, AuthorityRecord)
    return BootstrappedCluster(
        decode_as(cluster, ClusterRecord), decrypt_ca(record.cluster[0], sealer)
    )
