"""Copies form a tree, in whatever order they end, and no node waits forever."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from dray.scheduler.nodes.core.copy_tree import FANOUT, RUNNING_MAX, SLOW_WINDOW_S, CopyTree

ZONES = st.lists(st.sampled_from(["", "a", "b", "c", "d"]), min_size=2, max_size=40)


def spread(zone_list, rng, *, broken=(), step_s=0.0):
    """Return the source of each node; node 0 has the image, and copies from `broken` fail."""
    zones, tree, now_s = dict(enumerate(zone_list)), CopyTree(), 0.0
    tree.add_holder(0)
    failed = {node: set() for node in zones if node}
    sources = {}
    while True:
        for node in rng.sample(sorted(failed), len(failed)):
            candidates = [other for other in tree.holders if other not in failed[node]]
            if (source := tree.choose_source(node, candidates, zones, now_s)) is not None:
                tree.begin(node, source, zones, now_s)
        if not tree.running:
            return sources
        assert max(Counter(copy.source for copy in tree.running.values()).values()) <= RUNNING_MAX
        node, now_s = rng.choice(sorted(tree.running)), now_s + step_s
        if (source := tree.running[node].source) in broken:
            failed[node].add(source)
            tree.abandon(node, blames_source=True)
        else:
            sources[node] = source
            del failed[node]
            tree.complete(node)


@given(ZONES, st.randoms(use_true_random=True))
def test_no_node_sends_many_copies_and_each_zone_is_entered_once(zones, rng):
    """The first zone is not entered at all."""
    sources = spread(zones, rng)
    assert len(sources) == len(zones) - 1
    assert max(Counter(sources.values()).values()) <= FANOUT
    entered = [zones[node] for node, source in sources.items() if zones[node] != zones[source]]
    assert sorted(entered) == sorted(set(zones) - {zones[0]})


@given(
    ZONES,
    st.randoms(use_true_random=True),
    st.sets(st.integers(1, 39)),
    st.sampled_from([0.0, SLOW_WINDOW_S]),
)
def test_distribution_reaches_every_node_despite_broken_or_slow_sources(zones, rng, broken, step_s):
    """Also if every copy is slow."""
    assert len(spread(zones, rng, broken=broken, step_s=step_s)) == len(zones) - 1
