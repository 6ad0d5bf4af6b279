"""The table ends as it should, through every sequence of changes."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dray.model import EndpointView, Health, MemberState
from dray.node.network.core.table.isolation import TaskFirewallInfo, build_isolation_entries
from dray.node.network.core.table.load_balancing import (
    NodePort,
    arrange_backends,
    build_network_membership_entries,
    build_service_entries,
)
from dray.node.network.core.table.state import NftTableState
from tests.unit.node.network.builders import LAYOUT, facts, view
from tests.unit.node.network.nft_model import Nft

SERVICES = st.integers(0, 3)
VIEWS = st.lists(
    st.builds(
        view,
        st.integers(1, 9),
        state=st.sampled_from(MemberState),
        health=st.sampled_from(Health),
        draining=st.booleans(),
        networks=st.sampled_from([("a",), ("b",), ("a", "b")]),
    ),
    max_size=9,
    unique_by=lambda each: each.endpoint.slot,
)
CHANGES = st.lists(st.tuples(SERVICES, VIEWS, st.booleans(), st.booleans()), min_size=1, max_size=6)


@pytest.mark.slow
@given(CHANGES)
def test_incremental_changes_give_the_same_table_as_a_full_write(
    changes: list[tuple[int, list[EndpointView], bool, bool]],
) -> None:
    """Element by element the table comes to hold what one that is written whole would hold."""
    tables, nft = NftTableState(LAYOUT), Nft()
    nft.carry_out(tables.render_rebuild_transaction())
    tables.mark_written()
    places: dict[int, tuple[str, ...]] = {}
    for number, views, affinity, is_written in changes:
        vip = f"10.224.0.{number}"
        port = NodePort("tcp", "", 8000 + number // 2, 80)  # two services each want one
        static = (("a", "10.5.0.9"),) if number % 2 else ()  # several services want it
        known = replace(facts(vip, affinity=affinity), static=static)
        table = build_service_entries(
            known,
            views,
            [port],
            LAYOUT,
            places.get(number, ()),
        )
        places[number] = table.backend_order
        tables.set_owner_entries(f"service {number}", table.entries)
        tables.set_owner_entries(
            f"members {number}", build_network_membership_entries(known, views, {"a"}, LAYOUT)
        )
        networks = (("a",), ("b",), ("a", "c"), ())[number]
        task = TaskFirewallInfo(f"10.192.2.{number + 2}", "02:42:00:00:00:01", networks, affinity)
        tables.set_owner_entries("task", build_isolation_entries(task, tables))
        if is_written:
            nft.carry_out(tables.render_update_transaction())
            tables.mark_written()
    nft.carry_out(tables.render_update_transaction())
    tables.mark_written()
    assert tables.render_update_transaction() == ""
    fresh = Nft()
    fresh.carry_out(tables.render_rebuild_transaction())
    tables.mark_written()
    fresh.carry_out(tables.render_update_transaction())
    for name, elements in nft.elements.items():
        assert fresh.elements.get(name, {}) == elements, name
    for kind in ("elements", "chains"):
        names = getattr(nft, kind).keys() ^ getattr(fresh, kind).keys()
        assert not [name for name in names if name.startswith(("net_", "to_", "ask_"))]


ADDRESSES = st.lists(st.sampled_from("abcdefgh"), unique=True)


@given(ADDRESSES, ADDRESSES)
def test_remaining_backends_move_only_to_fill_gaps(before: list[str], after: list[str]) -> None:
    """All usable endpoints have one place each; those that stay move only into a hole."""
    found = arrange_backends(tuple(before), after)
    assert sorted(found) == sorted(after)
    moved = [
        each for place, each in enumerate(before) if each in after and found.index(each) != place
    ]
    gone = [each for each in before if each not in after]
    assert len(moved) <= len(gone)
