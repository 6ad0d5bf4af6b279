"""Validates floating addresses, and decides each node's part in them."""

from __future__ import annotations

from collections.abc import Sequence

from dray.names import NodeId
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import FloatingAddress, FloatingConfig


def update_addresses(
    snapshot: Snapshot, added: Sequence[FloatingAddress], removed: Sequence[str]
) -> tuple[FloatingAddress, ...]:
    """Return the floating addresses after a change."""
    stored = snapshot.entry.floating_addresses if snapshot.entry else ()
    by_address = {item.address: item for item in (*stored, *added)}
    return tuple(item for address, item in by_address.items() if address not in removed)


def build_floating_configs(
    snapshot: Snapshot, observed: ObservedState
) -> dict[NodeId, FloatingConfig]:
    """Return the configuration of each node that may hold a floating address."""
    addresses = snapshot.entry.floating_addresses if snapshot.entry else ()
    return dict.fromkeys(observed.nodes, FloatingConfig(addresses)) if addresses else {}
