"""The visitor benchmark finds pauses and losses in a list of orders."""

from __future__ import annotations

import pytest

from benchmarks.cluster.visitor.orders import Order, is_served, measure_recovery_s, summarize_orders


def make_orders(address: str, refused: range = range(0)) -> list[Order]:
    """Return one order a second, for 30 s."""
    return [
        Order(f"{address}{at_s}", address, at_s, at_s, "ConnectionRefusedError" * (at_s in refused))
        for at_s in range(30)
    ]


def test_a_working_node_does_not_hide_the_pause_of_another() -> None:
    """Only acknowledged orders can be lost, and only stored rows can lack an upload."""
    orders = make_orders("a", range(10, 15)) + make_orders("b")
    rows = {order.id for order in orders if not order.error} - {"a7", "a9"}
    assert summarize_orders(orders, rows, rows - {"b3"}) == {
        "pause_s": 6,
        "orders": 60,
        "failed": 5,
        "refused": 5,
        "lost": 2,
        "lost_s": pytest.approx(2.2),
        "without_upload": 1,
    }
    assert [measure_recovery_s(orders, since_s) for since_s in (12, 20)] == [3, 0]


def test_only_recent_successes_show_that_the_site_is_served() -> None:
    """Orders from before an event say nothing about the time after it."""
    assert is_served(make_orders("a", range(10, 15)), "a", 5)
    assert not is_served(make_orders("a"), "a", 25)
    assert not is_served(make_orders("a", range(28, 29)), "a", 5)
