"""Computes pauses and losses from the orders that a visitor placed. Pure."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from benchmarks.cluster.visitor.client import ORDER_INTERVAL_S

STEADY_ORDERS: Final = 10
NOTICEABLE_PAUSE_S: Final = 1.0


class Order(NamedTuple):
    """A finished request; without an error, the site has acknowledged it."""

    id: str
    address: str
    started_s: float
    ended_s: float
    error: str


def is_served(orders: Sequence[Order], address: str, since_s: float) -> bool:
    """Return whether the latest orders through an address succeeded, and began after a time."""
    recent = [order for order in orders if order.address == address and order.started_s > since_s]
    latest = sorted(recent, key=lambda order: order.started_s)[-STEADY_ORDERS:]
    return len(latest) == STEADY_ORDERS and not any(order.error for order in latest)


def list_gaps(orders: Sequence[Order]) -> list[tuple[float, float]]:
    """Return the start and end of each interval in which an address acknowledged no order."""
    gaps: list[tuple[float, float]] = []
    for address in {order.address for order in orders}:
        own = [order for order in orders if order.address == address]
        starts_s = [order.started_s for order in own]
        acknowledged_s = [order.ended_s for order in own if not order.error]
        gaps += itertools.pairwise(sorted([min(starts_s), max(starts_s), *acknowledged_s]))
    return gaps


def measure_recovery_s(orders: Sequence[Order], since_s: float) -> float:
    """Return how long after a time the last noticeable pause ended."""
    ends_s = [end_s for start_s, end_s in list_gaps(orders) if end_s - start_s > NOTICEABLE_PAUSE_S]
    return max([since_s, *ends_s]) - since_s


def summarize_orders(
    orders: Sequence[Order], rows: Collection[str], uploads: Collection[str]
) -> dict[str, float]:
    """Compare what the visitor saw with what the site has stored afterwards."""
    lost_s = [order.ended_s for order in orders if not order.error and order.id not in rows]
    return {
        "pause_s": max(end_s - start_s for start_s, end_s in list_gaps(orders)),
        "orders": len(orders),
        "failed": sum(bool(order.error) for order in orders),
        "refused": sum(order.error == ConnectionRefusedError.__name__ for order in orders),
        "lost": len(lost_s),
        "lost_s": max(lost_s) - min(lost_s) + ORDER_INTERVAL_S if lost_s else 0.0,
        "without_upload": sum(order.id in rows and order.id not in uploads for order in orders),
    }
