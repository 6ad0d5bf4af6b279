"""Allocates service addresses: virtual IPs (VIPs) and static ones (`ipv4_address`).

Each address belongs to one service in the whole cluster, and is claimed by a store key: of two
concurrent writes that request it, the second conflicts. A service keeps a static address as long as
it may roll back to a revision that uses it (`reconcile/task_limits.py`).
"""

from __future__ import annotations

import hashlib
import ipaddress
from collections.abc import Callable, Collection, Mapping
from typing import Final

from dray.errors import AlreadyExists, InvalidRequest, ResourceExhausted
from dray.model import (
    GLOBAL_KINDS,
    EndpointMode,
    NetworkMode,
    ServiceKey,
    ServiceModeKind,
    ServiceRecord,
    ServiceSpec,
)
from dray.scheduler.planning.reconcile.task_limits import needed_static_addresses, static_addresses
from dray.scheduler.store.core.snapshot import Snapshot

_MODES_WITH_VIP: Final = frozenset({ServiceModeKind.REPLICATED, ServiceModeKind.GLOBAL})


def has_vip(spec: ServiceSpec) -> bool:
    """Return whether a service has a virtual address."""
    is_balanced = spec.endpoint_mode is EndpointMode.VIP and spec.mode.kind in _MODES_WITH_VIP
    return is_balanced and spec.task.network_mode is NetworkMode.CLUSTER


def allocate_vip(range_cidr: str, taken: Mapping[str, object], key: ServiceKey) -> str:
    """Return an address of the range that is not taken.

    The search begins at a hash of the service's name: a service that is removed and comes back gets
    the same address, and no other one gets it soon.

    Raises:
        ResourceExhausted: The range is full.
    """
    network = ipaddress.ip_network(range_cidr)
    count = max(1, network.num_addresses - 2)  # neither the first nor the last one
    digest = hashlib.sha256(f"{key.project}/{key.service}".encode()).digest()
    start = int.from_bytes(digest[:8], "big")
    for step in range(min(count, len(taken) + 1)):
        address = str(network[1 + (start + step) % count])
        if taken.get(address, key) == key:  # possibly reserved: `Draft.address_claims`
            return address
    raise ResourceExhausted(
        f"all {count} addresses of the services' range {range_cidr} are taken",
        hint="remove a project, or use `endpoint_mode: dnsrr`",
    )


def check_static_addresses(snapshot: Snapshot, spec: ServiceSpec) -> None:
    """Refuse static addresses that could never work for this service.

    Raises:
        InvalidRequest: It may run more than one task, or an address is of the cluster's own.
    """
    cluster = snapshot.cluster
    for nic in spec.task.networks:
        if not nic.ipv4_address:
            continue
        field = f"services.{spec.name}.networks.{nic.network}.ipv4_address"
        if spec.replicas_most > 1 or spec.mode.kind in GLOBAL_KINDS:
            raise InvalidRequest(
                f"{field}: {nic.ipv4_address} is one address, but {spec.name} runs several tasks",
                hint="remove it, or run one replica",
                context={"field": field},
            )
        for range_cidr in (cluster.range_cidr, cluster.vip_range_cidr):
            if ipaddress.ip_address(nic.ipv4_address) in ipaddress.ip_network(range_cidr):
                raise InvalidRequest(
                    f"{field}: {nic.ipv4_address} is in the cluster's own range {range_cidr}",
                    hint="give the network a subnet outside the cluster's ranges",
                    context={"field": field},
                )


def _static_address_owners(snapshot: Snapshot, project: str) -> dict[str, ServiceKey]:
    """Return the owners of the static addresses that a project's services have claimed."""
    vips = {record.vip for key, record in snapshot.services.items() if key.project == project}
    return {
        address: owner
        for address, owner in snapshot.vips.items()
        if owner.project == project and address not in vips
    }


def static_address_claims(
    snapshot: Snapshot,
    project: str,
    changed: Mapping[ServiceKey, ServiceRecord | None],
    in_use: Callable[[ServiceKey], Collection[int]],
) -> dict[str, ServiceKey | None]:
    """Return the new owner of each static address that a change affects; None: released.

    Services of the project that change may hand an address to each other, at the price that the
    one that gave it away cannot be rolled back.

    Args:
        changed: Its services that change, as they are to be; None: it is removed.
        in_use: Returns the revisions of a service that its tasks run.

    Raises:
        AlreadyExists: Another service has one of the addresses, or may go back to it.
    """
    named: set[str] = set()  # currently declared by the services that change
    needed: set[str] = set()
    for key, record in changed.items():
        old = snapshot.services.get(key)
        named |= static_addresses(old.spec) if old is not None else frozenset()
        needed |= needed_static_addresses(snapshot, key, in_use(key)).keys() if record else set()
    owners: dict[str, ServiceKey | None] = {
        address: None
        for address, owner in _static_address_owners(snapshot, project).items()
        if owner in changed and address not in needed
    }
    for key, record in changed.items():
        for address in sorted(static_addresses(record.spec)) if record is not None else ():
            holder = owners.get(address)
            if holder is None and address not in owners and address not in named:
                holder = snapshot.vips.get(address)
            if holder not in (None, key):
                assert holder is not None, "somebody has it"
                assert record is not None, "it names the address"
                _check_address_is_free(snapshot, record, address, holder, in_use)
            owners[address] = key
    # An address kept only for rollback is rewritten: another write may be requesting it now.
    return {
        address: owner
        for address, owner in owners.items()
        if address not in named or owner is None or snapshot.vips.get(address) != owner
    }


def _check_address_is_free(
    snapshot: Snapshot,
    record: ServiceRecord,
    address: str,
    holder: ServiceKey,
    in_use: Callable[[ServiceKey], Collection[int]],
) -> None:
    """Refuse an address that its holder still needs, or gets in the same change."""
    newest = snapshot.services.get(holder)
    needed = needed_static_addresses(snapshot, holder, in_use(holder))
    is_given_now = snapshot.vips.get(address) != holder
    if not is_given_now and address not in needed:
        return
    is_old = not is_given_now and newest is not None and needed[address] != newest.revision
    hint = "use another ipv4_address"
    if is_old:
        hint = (
            f"revision {needed[address]} of that service uses it, and still runs or may "
            f"come back: try again when its rollout has finished, or {hint}"
        )
    named = (
        attachment.network
        for attachment in record.spec.task.networks
        if attachment.ipv4_address == address
    )
    network = next(named)
    raise AlreadyExists(
        f"the address {address} of {record.project}/{record.spec.name} is "
        f"{'still' if is_old else 'already'} used by {holder.project}/{holder.service}",
        hint=hint,
        context={"field": f"services.{record.spec.name}.networks.{network}.ipv4_address"},
    )
