"""Computes which static addresses (`ipv4_address`) each service still needs. Pure.

A service keeps an address for as long as its newest revision names it, or an older one that its
tasks run or its rollout may restore. So an address that an update gives up is still there for a
rollback.
"""

from __future__ import annotations

from collections.abc import Collection

from dray.model import ServiceKey, ServiceRevision, ServiceSpec
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState

__all__ = ["addresses_taken_by_other_services", "needed_static_addresses", "static_addresses"]


def static_addresses(spec: ServiceSpec) -> frozenset[str]:
    """Return the static addresses of a service."""
    return frozenset(
        attachment.ipv4_address for attachment in spec.task.networks if attachment.ipv4_address
    )


def needed_static_addresses(
    snapshot: Snapshot, key: ServiceKey, in_use: Collection[int]
) -> dict[str, ServiceRevision]:
    """Return the static addresses that a service needs now, with the newest revision of each.

    Args:
        snapshot: The store.
        key: The service; one that was removed needs none.
        in_use: The revisions that its tasks run.
    """
    newest = snapshot.services.get(key)
    if newest is None:
        return {}
    rollout = snapshot.rollouts.get(key)
    may_return = rollout is not None and rollout.state is not RolloutState.COMPLETED
    numbers = {*map(ServiceRevision, in_use)}
    numbers |= {rollout.from_revision} if may_return and rollout else set()
    needed: dict[str, ServiceRevision] = {}
    for number in sorted(numbers):
        if (record := snapshot.revisions.get((key, number))) is not None:
            needed |= dict.fromkeys(static_addresses(record.spec), number)
    return needed | dict.fromkeys(static_addresses(newest.spec), newest.revision)


def addresses_taken_by_other_services(
    snapshot: Snapshot, key: ServiceKey, spec: ServiceSpec
) -> list[tuple[str, ServiceKey]]:
    """Return the addresses of an older revision that now belong to other services, with those."""
    return [
        (address, holder)
        for address in sorted(static_addresses(spec))
        if (holder := snapshot.vips.get(address, key)) != key
    ]
