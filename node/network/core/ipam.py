"""Allocates IP addresses from a node's subnet to its tasks (IPAM).

Each node has its own subnet, so nodes cannot collide. The first address is the gateway's. A
released address is quarantined for `QUARANTINE_S`, because clients may have cached it, or only for
`QUARANTINE_MIN_S` if no other address is left.

The address of a set's member is reserved for the later tasks of its slot. Another task gets it only
if there is no other, beginning with the member that has been away longest.

`AddressPool` is immutable: each function returns a new one.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import ipaddress
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Final, TypeAlias

from dray.errors import InvalidRequest
from dray.model import SlotKey
from dray.names import TaskId

QUARANTINE_S: Final = 120.0  # for which resolvers and connection pools may cache an address
QUARANTINE_MIN_S: Final = 5.0  # gossip and dray's DNS forget it within two seconds
ABSENT_RESERVATIONS_MAX: Final = 128  # of members without a task on the node
PREFIX_LENGTH_MIN: Final = 16  # of a node's subnet; 65,533 addresses
PREFIX_LENGTH_MAX: Final = 29  # five addresses
SEARCHED_ADDRESSES_MAX: Final = 2**16  # addresses; the rest of a larger IPv6 subnet is not used

_IpNetwork: TypeAlias = "ipaddress.IPv4Network | ipaddress.IPv6Network"

PROXY_TARGET_RANGE: Final = "127.254.0.0/16"
PROXY_OUTSIDER_RANGE: Final = "127.64.0.0/10"  # the IPv6 proxy's sources for public clients


@dataclass(frozen=True, slots=True)
class AddressPool:
    """The address allocations of one subnet.

    Attributes:
        subnet: The node's share of the cluster's range, CIDR.
        addresses_by_task: Address of each task.
        quarantined_since_unix_s: When each address that may not be reused yet was released, Unix
            seconds.
        last_allocated_address: The address that was allocated last, where the search continues;
            empty: none yet.
        reserved: The address of each member, least recently used first.
    """

    subnet: str
    addresses_by_task: Mapping[TaskId, str] = field(default_factory=lambda: MappingProxyType({}))
    quarantined_since_unix_s: Mapping[str, float] = field(
        default_factory=lambda: MappingProxyType({})
    )
    last_allocated_address: str = ""
    reserved: Mapping[SlotKey, str] = field(default_factory=lambda: MappingProxyType({}))


@dataclass(frozen=True, slots=True)
class AddressAllocation:
    """A task has an address; `pool` is the new state."""

    pool: AddressPool
    address: str


@dataclass(frozen=True, slots=True)
class NoFreeAddress:
    """No address is free; nothing was changed.

    Attributes:
        message: Why, and what to do.
        retryable: Whether the same call may succeed later by itself.
        retry_after_s: When an address can be reused; 0: not known.
    """

    message: str
    retryable: bool
    retry_after_s: float = 0.0


def empty_pool(subnet: str) -> AddressPool:
    """Return a pool without tasks.

    Raises:
        InvalidRequest: The subnet is malformed, too small or too large.
    """
    network = _parse_subnet(subnet)
    if not PREFIX_LENGTH_MIN <= network.prefixlen <= PREFIX_LENGTH_MAX and network.version == 4:
        raise InvalidRequest(
            f"a node's subnet has a prefix of {PREFIX_LENGTH_MIN} to {PREFIX_LENGTH_MAX} bits, "
            f"{subnet} has {network.prefixlen}"
        )
    return AddressPool(str(network))


@functools.lru_cache(maxsize=4_096)  # called for every peer whenever one of them changes
def gateway_address_of(subnet: str) -> str:
    """Return the address of the node itself in its subnet: the first one."""
    return str(_parse_subnet(subnet)[1])


def allocate_address(
    pool: AddressPool, task_id: TaskId, now_unix_s: float, slot: SlotKey | None = None
) -> AddressAllocation | NoFreeAddress:
    """Return an address for a task; it keeps one that it has."""
    if held := pool.addresses_by_task.get(task_id):
        return AddressAllocation(pool, held)
    address = pool.reserved.get(slot) if slot else None
    if address and address not in pool.addresses_by_task.values():
        return _assign_address(pool, task_id, address)
    address = _next_free_address(pool, now_unix_s) or _oldest_reusable_address(pool, now_unix_s)
    if address is not None:
        reserved = _without_reservation(pool, address)
        pool = replace(pool, reserved=reserved, last_allocated_address=address)
        return _assign_address(pool, task_id, address)
    oldest_s = min(pool.quarantined_since_unix_s.values(), default=None)
    if oldest_s is None:
        return NoFreeAddress(
            f"all addresses of {pool.subnet} are in use: the node cannot run more tasks",
            True,
        )
    wait_s = max(0.0, oldest_s + QUARANTINE_MIN_S - now_unix_s)
    return NoFreeAddress(
        f"all addresses of {pool.subnet} are in use or were just released: the "
        f"next one is free in {wait_s:.0f} s",
        True,
        wait_s,
    )


def reserve_addresses(
    pool: AddressPool, members: Mapping[SlotKey, Sequence[TaskId]], now_unix_s: float
) -> AddressPool:
    """Return the pool with a reservation for each member, as far as addresses are free."""
    absent = [item for item in pool.reserved.items() if item[0] not in members]
    reserved = dict(absent[-ABSENT_RESERVATIONS_MAX:])
    for slot, task_ids in members.items():
        held = filter(None, map(pool.addresses_by_task.get, task_ids))
        if address := next(held, None) or pool.reserved.get(slot):
            reserved[slot] = address
        elif address := _next_free_address(pool, now_unix_s):
            reserved[slot] = address
            pool = replace(
                pool, reserved={**pool.reserved, slot: address}, last_allocated_address=address
            )
    return replace(pool, reserved=reserved)


def adopt_container_address(pool: AddressPool, task_id: TaskId, address: str) -> AddressPool:
    """Return the pool with a task holding the address of its running container.

    The engine is authoritative: another task loses the address. If nothing changes, the same pool
    is returned, because a starting daemon calls this for every container.
    """
    if not _is_allocatable(pool, address) or pool.addresses_by_task.get(task_id) == address:
        return pool
    held = {task: other for task, other in pool.addresses_by_task.items() if other != address}
    held[task_id] = address
    return replace(
        pool,
        addresses_by_task=held,
        quarantined_since_unix_s=_without_address(pool.quarantined_since_unix_s, address),
        reserved=_without_reservation(pool, address),
    )


def quarantine_task_address(pool: AddressPool, task_id: TaskId, now_unix_s: float) -> AddressPool:
    """Return the pool in which a task's address is released; a task without one is fine."""
    address = pool.addresses_by_task.get(task_id)
    if address is None:
        return pool
    held = {task: other for task, other in pool.addresses_by_task.items() if task != task_id}
    quarantined = {**pool.quarantined_since_unix_s, address: now_unix_s}
    return replace(pool, addresses_by_task=held, quarantined_since_unix_s=quarantined)


def _assign_address(pool: AddressPool, task_id: TaskId, address: str) -> AddressAllocation:
    held = {**pool.addresses_by_task, task_id: address}
    quarantined = _without_address(pool.quarantined_since_unix_s, address)
    return AddressAllocation(
        replace(pool, addresses_by_task=held, quarantined_since_unix_s=quarantined), address
    )


def _next_free_address(pool: AddressPool, now_unix_s: float) -> str | None:
    """Return the next free, unquarantined address after the last allocated one."""
    network = _parse_subnet(pool.subnet)
    base = int(network.network_address)
    # A release in the future was dated by a wrong clock, and must not block its address until then.
    quarantined = (
        address
        for address, at_s in pool.quarantined_since_unix_s.items()
        if abs(now_unix_s - at_s) < QUARANTINE_S
    )
    taken = {*pool.addresses_by_task.values(), *pool.reserved.values(), *quarantined}
    # Neither the network's own address, the gateway's nor the broadcast address.
    count = min(network.num_addresses, SEARCHED_ADDRESSES_MAX) - 3
    start = (
        int(ipaddress.ip_address(pool.last_allocated_address)) - base - 1
        if pool.last_allocated_address
        else 0
    )
    for step in range(count):
        address = str(network[2 + (start + step) % count])
        if address not in taken:
            return address
    return None


def _oldest_reusable_address(pool: AddressPool, now_unix_s: float) -> str | None:
    """Return the address that was released first, or else the oldest unused reservation."""
    reserved = set(pool.reserved.values())
    ready = [
        (since_s, address)
        for address, since_s in pool.quarantined_since_unix_s.items()
        if since_s + QUARANTINE_MIN_S <= now_unix_s and address not in reserved
    ]
    unused = (
        address
        for address in pool.reserved.values()
        if address not in pool.addresses_by_task.values()
        and abs(now_unix_s - pool.quarantined_since_unix_s.get(address, math.inf))
        >= QUARANTINE_MIN_S
    )
    return min(ready)[1] if ready else next(unused, None)


def _without_reservation(pool: AddressPool, address: str) -> Mapping[SlotKey, str]:
    return {slot: other for slot, other in pool.reserved.items() if other != address}


def _is_allocatable(pool: AddressPool, address: str) -> bool:
    """Return whether an address of the subnet can be a task's."""
    network = _parse_subnet(pool.subnet)
    try:
        number = ipaddress.ip_address(address)
    except ValueError:
        return False
    reserved = {network[0], network[1], network[-1]}
    return number in network and number not in reserved


def _without_address(resting: Mapping[str, float], address: str) -> Mapping[str, float]:
    return {other: since_s for other, since_s in resting.items() if other != address}


def _parse_subnet(subnet: str) -> _IpNetwork:
    try:
        return ipaddress.ip_network(subnet)
    except ValueError as error:
        raise InvalidRequest(f"{subnet!r} is not a subnet: {error}") from error


# ---- port proxy ----------------------------------------------------------------------------------
# Chooses the loopback addresses through which IPv6 clients reach published ports. The kernel cannot
# translate IPv6 to IPv4, so a proxy accepts these clients. It connects to the same port on a
# loopback address, and the IPv4 table balances that connection like any other. The table rejects
# what it has not translated, so no other program of the host gets such a client.


def normalize_host_ip(host_ip: str) -> str:
    """Return the canonical form of an address; other text is returned as it is."""
    with contextlib.suppress(ValueError):  # not an address
        return str(ipaddress.ip_address(host_ip))
    return host_ip


def derive_proxy_target(host_ip: str) -> str:
    """Return the address that stands for an IPv6 `host_ip`, or for an empty one."""
    if not host_ip:
        return "127.254.0.1"
    high, low = hashlib.sha256(normalize_host_ip(host_ip).encode()).digest()[:2]
    return f"127.254.{1 + high % 255}.{low}"
