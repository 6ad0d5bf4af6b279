"""Creates a cluster (`dray init`), and raises its generation after a restore from a backup.

`build_cluster_records` builds the cluster record and validates the IP ranges;
`check_single_etcd_cluster` rejects servers that are not one etcd cluster; `store_new_cluster`
writes the record if the store has none; `increment_generation` runs after a restore. `dray init`
calls `run_init`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import ipaddress
import secrets
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.addresses import HostPort, parse_service_urls
from dray.clock import SystemClock
from dray.cluster.backup_instances import continue_instance, format_instance_id
from dray.cluster.ipv6 import derive_range6
from dray.errors import (
    AlreadyExists,
    AmbiguousWrite,
    DrayError,
    FailedPrecondition,
    InvalidRequest,
    RevisionConflict,
)
from dray.model import (
    Assignment,
    ClusterLimits,
    ClusterRecord,
    Epoch,
    GossipKey,
    NetworkEncryption,
    ServiceKey,
    ServiceRecord,
    StoreRevision,
)
from dray.names import ClusterId, IdFactory, RandomIds
from dray.scheduler.store.core.assignments import DamagedValue
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.dns_records import DnsZoneRecord
from dray.scheduler.store.core.keys import (
    CLUSTER_KEY,
    GOSSIP_KEYRING_KEY,
    LEADER_KEY,
    KeyKind,
    prefix_of,
)
from dray.scheduler.store.core.records import KeyringRecord
from dray.scheduler.store.etcd import EtcdCredentials, EtcdStore
from dray.scheduler.store.interface import (
    Committed,
    Compare,
    CompareField,
    Delete,
    Item,
    Put,
    Store,
    Txn,
)
from dray.scheduler.store.mirror import NO_CLUSTER_HINT
from dray.tls import Tls, TlsFiles, read_authority

GOSSIP_KEY_BYTES: Final = 32  # AES-256-GCM
NODE_PREFIX_LENGTHS: Final = range(20, 28)  # a /27 has 28 addresses for tasks, a /20 has 4,092
NODES_PER_RANGE_MIN: Final = 2  # a range for one node is a mistake: no second one could join
_RESTORED_REASON: Final = "the cluster was restored from a backup that was made while it ran"
VIP_PREFIX_LENGTH_MAX: Final = 24  # 254 services
_DEFAULT_CLUSTER: Final = ClusterRecord(ClusterId(""))
_PROBE_KEY: Final = "/dray/init/probe"  # outside of what schedulers read
_PROBE_TTL_S: Final = 10


@dataclass(frozen=True, slots=True)
class IpRanges:
    """The addresses of the cluster, which nothing else in the network may use.

    Attributes:
        range_cidr: Addresses of containers; every node gets a subnet.
        vip_range_cidr: Addresses of services.
        node_prefix_length: Prefix length of a node's subnet.
    """

    range_cidr: str = _DEFAULT_CLUSTER.range_cidr
    vip_range_cidr: str = _DEFAULT_CLUSTER.vip_range_cidr
    node_prefix_length: int = _DEFAULT_CLUSTER.node_prefix_length


def ranges_with_defaults(
    range_cidr: str | None, vip_range_cidr: str | None, node_prefix_length: int | None
) -> IpRanges:
    """Return the ranges that were asked for; None: the default."""
    return IpRanges(
        range_cidr or _DEFAULT_CLUSTER.range_cidr,
        vip_range_cidr or _DEFAULT_CLUSTER.vip_range_cidr,
        node_prefix_length or _DEFAULT_CLUSTER.node_prefix_length,
    )


def build_cluster_records(
    ranges: IpRanges,
    *,
    ids: IdFactory,
    random_bytes: Callable[[int], bytes],
    now_unix_s: float,
    is_encrypted: bool | None = None,
) -> tuple[ClusterRecord, KeyringRecord]:
    """Return a new cluster and its first gossip key.

    Args:
        is_encrypted: Whether its nodes encrypt the traffic between containers from the start.
            None: they do not, but no user has chosen that.

    Raises:
        InvalidRequest: A range is malformed, too small, not for private use, or two overlap. The
            message names all problems.
    """
    problems: list[str] = []
    containers = _parse_range(ranges.range_cidr, "range", problems)
    services = _parse_range(ranges.vip_range_cidr, "range of services", problems)
    bits = ranges.node_prefix_length
    if bits not in NODE_PREFIX_LENGTHS:
        first, last = NODE_PREFIX_LENGTHS[0], NODE_PREFIX_LENGTHS[-1]
        problems.append(f"a node's subnet can be a /{first} to /{last}, not a /{bits}")
    elif containers is not None and 2 ** (bits - containers.prefixlen) < NODES_PER_RANGE_MIN:
        problems.append(
            f"the range {containers} is too small for {NODES_PER_RANGE_MIN} nodes "
            f"with a /{bits} each; use a /{bits - 1}, or a /{bits - 8} to allow for growth"
        )
    if services is not None and services.prefixlen > VIP_PREFIX_LENGTH_MAX:
        problems.append(
            f"the range of services {services} is too small: use a /{VIP_PREFIX_LENGTH_MAX} "
            "or larger"
        )
    if containers is not None and services is not None and containers.overlaps(services):
        problems.append(f"the ranges {containers} and {services} overlap")
    if problems or containers is None or services is None:
        raise InvalidRequest("; ".join(problems), hint="nothing was written")
    nodes_max = min(ClusterLimits().nodes_max, 2 ** (bits - containers.prefixlen))
    first_key = NetworkEncryption(
        step=1, key_number=1, next_key_number=1, step_unix_s=now_unix_s, key_unix_s=now_unix_s
    )
    cluster_id = ClusterId(ids.new())
    cluster = ClusterRecord(
        cluster_id,
        range_cidr=str(containers),
        node_prefix_length=bits,
        vip_range_cidr=str(services),
        range6_cidr=derive_range6(cluster_id),
        limits=ClusterLimits(nodes_max=nodes_max, tasks_per_node_max=2 ** (32 - bits) - 4),
        created_unix_s=now_unix_s,
        encryption=first_key if is_encrypted else None,
        allows_plain_text=is_encrypted is False,
    )
    key = GossipKey(key_id=0, material=random_bytes(GOSSIP_KEY_BYTES), primary=True)
    return cluster, KeyringRecord((key,))


async def check_single_etcd_cluster(store: Store, servers: Mapping[str, Store]) -> None:
    """Refuse servers of etcd that are not members of one cluster.

    That happens when a package starts etcd before it is configured. Dray would use one of them by
    chance, and lose the cluster with it.

    Args:
        store: A client of all of them.
        servers: A client of each one, by its address. One that does not answer is ignored.

    Raises:
        FailedPrecondition: Some do not see what was written to another.
    """
    lease = await store.grant_lease(_PROBE_TTL_S)
    try:
        await store.commit(Txn((), (Put(_PROBE_KEY, b"", lease),)))
        outsiders = []
        for address, server in servers.items():
            with contextlib.suppress(DrayError):  # an unreachable server proves nothing
                if (await server.get(_PROBE_KEY)).item is None:
                    outsiders.append(address)
    finally:
        await store.revoke_lease(lease)
    if outsiders:
        raise FailedPrecondition(
            "these servers are not one etcd cluster: what was written to one of them is "
            f"missing on {', '.join(outsiders)}",
            hint="see `etcdctl member list`; a server that was started alone must be emptied "
            "before it joins the others",
        )


async def store_new_cluster(store: Store, cluster: ClusterRecord, keyring: KeyringRecord) -> None:
    """Write the cluster, if the store holds none.

    Repeating the same call is harmless.

    Raises:
        AlreadyExists: The store holds a cluster. Nothing was changed.
    """
    txn = Txn(
        tuple(
            Compare(key, CompareField.CREATE_REVISION, StoreRevision(0))
            for key in (CLUSTER_KEY, GOSSIP_KEYRING_KEY)
        ),
        (Put(CLUSTER_KEY, encode(cluster)), Put(GOSSIP_KEYRING_KEY, encode(keyring))),
    )
    try:
        if isinstance(await store.commit(txn), Committed):
            return
    except AmbiguousWrite:
        pass  # the store is read below
    item = (await store.get(CLUSTER_KEY)).item
    stored = None if item is None else decode_as(item, ClusterRecord)
    if stored is None:
        raise FailedPrecondition("the cluster was not written", hint="run it again")
    if stored.cluster_id != cluster.cluster_id:
        raise AlreadyExists(
            f"this etcd already holds the cluster {stored.cluster_id}",
            hint="start schedulers with `dray scheduler run`, or name another etcd",
        )


async def increment_generation(store: Store, above: int = 0) -> ClusterRecord:
    """Raise the cluster's generation after its store was restored from a backup; return its record.

    Every epoch from now on is above every one before the restore. So nodes, which have seen later
    revisions than the store has now, follow the next leader again.

    Args:
        above: The highest generation that anybody is known to have seen: of a backup that is
            restored a second time, the next one has been there already.

    Raises:
        FailedPrecondition: The store holds no cluster.
        RevisionConflict: The record was changed at the same time. Nothing was changed.
    """
    item = await _read_cluster_item(store)
    cluster = decode_as(item, ClusterRecord)
    raised = dataclasses.replace(cluster, generation=max(cluster.generation, above) + 1)
    runs = await _stop_job_runs(store)
    await _rewrite_assignment_epochs(store, raised.generation, runs)
    txn = Txn(
        (Compare(CLUSTER_KEY, CompareField.MOD_REVISION, item.mod_revision),),
        (Put(CLUSTER_KEY, encode(raised)),),
    )
    if not isinstance(await store.commit(txn), Committed):
        raise RevisionConflict("the cluster was changed at the same time", hint="run it again")
    return raised


async def forget_schedulers(store: Store) -> None:
    """Delete from a restored store the schedulers that ran when its backup was made.

    After a rehearsal they still run, and would stop if the restored one sent them its generation.
    """
    schedulers = (await store.list(prefix_of(KeyKind.SCHEDULER))).items
    for key in (LEADER_KEY, *(item.key for item in schedulers)):
        await store.commit(Txn((), (Delete(key),)))


async def _pause_dns_names(store: Store) -> None:
    """Keep a restored cluster from taking the DNS names, which the original may still serve."""
    for item in (await store.list(prefix_of(KeyKind.DNS_ZONE))).items:
        with contextlib.suppress(DamagedValue):  # the leader cannot use it either
            zone = decode_as(item, DnsZoneRecord)
            names = tuple(name.name for name in zone.names if not name.is_certificate_only)
            paused = dataclasses.replace(zone, paused_names=names)
            await store.commit(Txn((), (Put(item.key, encode(paused)),)))


async def _stop_job_runs(store: Store) -> set[ServiceKey]:
    """Stop the job runs that were in progress at backup time, and return their keys.

    Most finished long ago, and a job must run only once per scheduled time.
    """
    runs = set()
    for item in (await store.list(prefix_of(KeyKind.SERVICE))).items:
        with contextlib.suppress(DamagedValue):  # one damaged record must not stop the restore
            record = decode_as(item, ServiceRecord)
            if record.spec.dray.run is None:
                continue
            runs.add(ServiceKey(record.project, record.spec.name))
            run = dataclasses.replace(record.spec.dray.run, stopped=_RESTORED_REASON)
            spec = dataclasses.replace(
                record.spec, dray=dataclasses.replace(record.spec.dray, run=run)
            )
            ended = dataclasses.replace(record, spec=spec)
            await store.commit(Txn((), (Put(item.key, encode(ended)),)))
    return runs


async def _rewrite_assignment_epochs(
    store: Store, generation: int, without: Set[ServiceKey]
) -> None:
    """Rewrite assignments with a new generation; nodes reject those older than they have seen.

    Tasks of the services in `without` are removed. Any that still run are left to finish.
    """
    for item in (await store.list(prefix_of(KeyKind.ASSIGNMENT))).items:
        with contextlib.suppress(DamagedValue):  # the leader reports it
            assignment = decode_as(item, Assignment)
            tasks = tuple(task for task in assignment.tasks if task.slot.service_key not in without)
            renewed = dataclasses.replace(assignment, epoch=Epoch(generation, 0), tasks=tasks)
            await store.commit(Txn((), (Put(item.key, encode(renewed)),)))


async def _read_cluster_item(store: Store) -> Item:
    item = (await store.get(CLUSTER_KEY)).item
    if item is None:
        raise FailedPrecondition("there is no cluster in this etcd", hint=NO_CLUSTER_HINT)
    return item


def _parse_range(text: str, what: str, problems: list[str]) -> ipaddress.IPv4Network | None:
    """Return a range, or None after adding what is wrong with it to `problems`."""
    try:
        network = ipaddress.IPv4Network(text)
    except ValueError:
        try:
            meant = ipaddress.IPv4Network(text, strict=False)
        except ValueError:
            problems.append(f"the {what} {text!r} is not an IPv4 range such as 10.192.0.0/11")
        else:
            problems.append(f"the {what} {text} does not start at a network address; {meant} does")
        return None
    if not network.is_private or network.is_loopback or network.is_link_local:
        problems.append(f"the {what} {network} is not a private range (RFC 1918)")
    return network


def run_init(
    *,
    urls: str,
    files: tuple[str | None, str | None, str | None],
    login: tuple[str, str],
    insecure: bool,
    ranges: tuple[str | None, str | None, int | None],
    is_restored: bool,
    above: int = 0,
    is_encrypted: bool | None = None,
) -> ClusterRecord:
    """Create a cluster, or raise its generation, and return its record.

    Args:
        urls: etcd's client URLs, separated by commas.
        files: Certificate, private key and CA for etcd: none, only the CA, or all.
        login: etcd user and password; empty: none.
        insecure: Allow unencrypted connections to etcd on other hosts.
        ranges: Values for the fields of `IpRanges`, in its order; None: the default.
        is_restored: etcd was restored from a backup.
        above: As for `increment_generation`.
        is_encrypted: As for `build_cluster_records`.

    Raises:
        InvalidRequest: The URLs, files or ranges are invalid. Nothing was sent.
        DrayError: From `store_new_cluster`, `increment_generation` or the store.
    """
    addresses = parse_service_urls(urls)
    tls = _read_tls_files(files, is_tls=addresses[0].is_tls)
    cluster, keyring = build_cluster_records(
        ranges_with_defaults(*ranges),
        ids=RandomIds(secrets.randbits),
        random_bytes=secrets.token_bytes,
        now_unix_s=SystemClock().unix_s(),
        is_encrypted=is_encrypted,
    )

    def reach(*servers: HostPort) -> EtcdStore:
        user = EtcdCredentials(*login) if login[0] else None
        return EtcdStore(list(servers), tls, insecure=insecure, login=user)

    async def act() -> ClusterRecord:
        store = reach(*(url.address for url in addresses))
        servers = {str(url): reach(url.address) for url in addresses}
        try:
            if len(servers) > 1:
                await check_single_etcd_cluster(store, servers)
            if is_restored:
                await record_instance(store, is_new=True)
                return await increment_generation(store, above)
            await store_new_cluster(store, cluster, keyring)
            return cluster
        finally:
            for client in (store, *servers.values()):
                await client.close()

    return asyncio.run(act())


def _read_tls_files(
    files: tuple[str | None, str | None, str | None], *, is_tls: bool
) -> Tls | None:
    cert, key, ca = (Path(name) if name else None for name in files)
    if (ca is not None) != is_tls or (cert is None) != (key is None) or (cert and not ca):
        raise InvalidRequest(
            "https URLs and etcd's TLS files go together",
            hint="with https URLs give --etcd-ca, and --etcd-cert with --etcd-key if etcd asks "
            "for a certificate; with http URLs none of them",
        )
    if ca is None:
        return None
    return read_authority(ca) if cert is None or key is None else TlsFiles(cert, key, ca).read()


async def record_instance(store: Store, *, is_new: bool) -> None:
    """Start a new instance or keep the present one; call it before the generation is raised.

    Raises:
        DrayError: The store holds no cluster, or failed.
    """
    if (item := (await store.get(CLUSTER_KEY)).item) is None:
        raise FailedPrecondition("there is no cluster in this etcd", hint=NO_CLUSTER_HINT)
    if is_new:
        await _pause_dns_names(store)
    new_id = format_instance_id(SystemClock().unix_s(), secrets.token_bytes(4)) if is_new else ""
    cluster = continue_instance(decode_as(item, ClusterRecord), new_id)
    await store.commit(Txn((), (Put(CLUSTER_KEY, encode(cluster)),)))
