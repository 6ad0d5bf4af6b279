"""A node waits for a near or idle source, but not for a slow copy."""

from __future__ import annotations

from dray.scheduler.nodes.core.copy_tree import SLOW_BYTES_PER_S, SLOW_WINDOW_S, CopyTree

WINDOW_BYTES = int(SLOW_WINDOW_S * SLOW_BYTES_PER_S)


def build_tree(*holders: str) -> CopyTree:
    """Return a tree without copies."""
    return CopyTree(dict.fromkeys(holders))


def test_a_node_waits_for_a_copy_into_its_zone_unless_it_is_slow():
    """Then it gets its own copy from outside."""
    tree, zones = build_tree("a1"), {"a1": "a", "b1": "b", "b2": "b"}
    copy = tree.begin("b1", "a1", zones, 0.0)
    copy.record_progress(WINDOW_BYTES, 15.0)
    assert tree.choose_source("b2", ["a1"], zones, SLOW_WINDOW_S) is None
    copy.record_progress(WINDOW_BYTES - 1, 30.0)
    assert tree.choose_source("b2", ["a1"], zones, 15.0 + SLOW_WINDOW_S) == "a1"


def test_a_source_with_three_stalled_copies_accepts_a_fourth_but_not_a_fifth():
    """A fifth waits: the source itself may be what is slow."""
    tree = build_tree("n1")
    for node in ("n2", "n3", "n4"):
        tree.begin(node, "n1", {}, 0.0)
    assert tree.choose_source("n5", ["n1"], {}, 1.0) is None
    assert tree.choose_source("n5", ["n1"], {}, SLOW_WINDOW_S) == "n1"
    tree.begin("n5", "n1", {}, SLOW_WINDOW_S)
    assert tree.choose_source("n6", ["n1"], {}, 10 * SLOW_WINDOW_S) is None


def test_a_failed_source_is_chosen_last_even_in_the_same_zone():
    """It is still asked if no other is left."""
    tree, zones = build_tree("a1", "b1"), {"a1": "a", "a2": "a", "b1": "b"}
    assert tree.choose_source("a2", ["b1", "a1"], zones, 0.0) == "a1"
    tree.begin("a2", "a1", zones, 0.0)
    tree.abandon("a2", blames_source=True)
    assert tree.choose_source("a2", ["a1", "b1"], zones, 0.0) == "b1"
    assert tree.choose_source("a2", ["a1"], zones, 0.0) == "a1"


def test_a_slow_source_is_replaced_only_by_a_free_holder_once_bytes_flow():
    """An engine may pack a large image for minutes, and another would take as long."""
    tree = build_tree("n1", "n2")
    copy = tree.begin("n3", "n1", {}, 0.0)
    assert not tree.has_replacement("n3", ["n1", "n2"], 200.0)
    copy.record_progress(1, 200.0)
    assert not tree.has_replacement("n3", ["n1", "n2"], 201.0)
    assert tree.has_replacement("n3", ["n1", "n2"], 200.0 + SLOW_WINDOW_S)
    assert not tree.has_replacement("n3", ["n1", "n9"], 200.0 + SLOW_WINDOW_S)
