"""The written commands lead from the last content of the table to the wanted one."""

from __future__ import annotations

from dray.node.network.core.table.isolation import TaskFirewallInfo, build_isolation_entries
from dray.node.network.core.table.load_balancing import NodePort, build_service_entries
from dray.node.network.core.table.ruleset import BASE_CHAINS, AddressLayout, base_table_commands
from dray.node.network.core.table.state import (
    ELEMENTS_PER_COMMAND,
    NftEntry,
    NftTableState,
    network_group_chain_name,
    network_set_name,
)
from tests.unit.node.network.builders import LAYOUT, VIP, facts, view
from tests.unit.node.network.nft_model import Nft


def started() -> tuple[NftTableState, Nft]:
    """Return empty tables that were written."""
    tables, nft = NftTableState(LAYOUT), Nft()
    nft.carry_out(tables.render_rebuild_transaction())
    tables.mark_written()
    return tables, nft


def written(tables: NftTableState, nft: Nft) -> str:
    """Carry out what changed; return it."""
    text = tables.render_update_transaction()
    nft.carry_out(text)
    tables.mark_written()
    return text


def test_replacing_one_endpoint_rewrites_only_its_map_element() -> None:
    """Replacing one of three endpoints touches nothing else, and no chain."""
    tables, nft = started()
    first = build_service_entries(facts(), [view(1), view(2), view(3)], [], LAYOUT)
    tables.set_owner_entries("web", first.entries)
    written(tables, nft)
    second = build_service_entries(
        facts(), [view(1), view(9), view(3)], [], LAYOUT, first.backend_order
    )
    tables.set_owner_entries("web", second.entries)
    assert written(tables, nft).splitlines() == [
        f"delete element ip dray vip_1 {{ {VIP} : 10.192.4.2 }}",
        f"add element ip dray vip_1 {{ {VIP} : 10.192.4.9 }}",
    ]


def test_an_unchanged_table_writes_nothing() -> None:
    """What is as it was is not written again."""
    tables, nft = started()
    table = build_service_entries(facts(), [view(1)], [NodePort("tcp", "", 80, 80)], LAYOUT)
    tables.set_owner_entries("web", table.entries)
    written(tables, nft)
    tables.set_owner_entries("web", dict(table.entries))
    assert written(tables, nft) == ""


def test_a_shared_entry_stays_until_its_last_owner_is_removed() -> None:
    """An entry of two owners stays until both are gone."""
    tables, nft = started()
    shared = NftEntry("known", "10.192.4.1")
    tables.set_owner_entries("a", {shared: ""})
    tables.set_owner_entries("b", {shared: ""})
    written(tables, nft)
    tables.set_owner_entries("a", {})
    assert written(tables, nft) == ""
    tables.set_owner_entries("b", {})
    written(tables, nft)
    assert nft.elements["known"] == {}
    assert tables.owners() == frozenset()


def test_a_conflicting_entry_goes_to_the_owner_that_sorts_first() -> None:
    """The lower owner is served, both are named, and the other one inherits."""
    tables, nft = started()
    key = NftEntry("pub_0", "tcp . 80")
    base = build_service_entries(facts(), [view(1)], [NodePort("tcp", "", 80, 80)], LAYOUT).entries
    tables.set_owner_entries("b", {**base, key: "10.192.4.9 . 80"})
    tables.set_owner_entries("a", base)
    written(tables, nft)
    assert nft.elements["pub_0"]["tcp . 80"] == "10.192.4.1 . 80"
    assert tables.conflicting_entries() == {key: ("a", "b")}
    tables.set_owner_entries("a", {})
    written(tables, nft)
    assert nft.elements["pub_0"]["tcp . 80"] == "10.192.4.9 . 80"
    assert tables.conflicting_entries() == {}


def test_a_task_that_inherits_an_address_gets_the_chains_of_its_own_networks() -> None:
    """They were in no written entry until then."""
    tables, nft = started()
    for name in ("a", "b"):
        task = TaskFirewallInfo("10.192.2.2", "02:42:00:00:00:01", (name,), True)
        tables.set_owner_entries(name, build_isolation_entries(task, tables))
    written(tables, nft)
    tables.set_owner_entries("a", {})
    written(tables, nft)
    assert network_group_chain_name("to", ("b",)) in nft.chains


def test_a_chain_for_two_networks_has_a_rule_for_each_and_ends_in_refuse() -> None:
    """The chain of a container on two networks names both sets, also while these are empty."""
    tables, nft = started()
    chain = tables.register_network_group("to", ("a", "b"))
    tables.set_owner_entries("task", {NftEntry("locals", "10.192.2.2"): f"goto {chain}"})
    written(tables, nft)
    assert len(nft.chains[chain]) == 3
    assert nft.chains[chain][-1] == "goto refuse"


def test_the_sets_and_chains_of_networks_go_with_their_last_entries() -> None:
    """Projects come and go, and may return."""
    tables, nft = started()
    empty = {*nft.elements, *nft.chains}
    for _ in range(2):
        for number, networks in ((2, ("a", "b")), (3, ("b",))):
            task = TaskFirewallInfo(f"10.192.2.{number}", "02:42:00:00:00:01", networks, True)
            tables.set_owner_entries(f"task {number}", build_isolation_entries(task, tables))
        written(tables, nft)
        tables.set_owner_entries("task 2", {})
        written(tables, nft)
        chains = {network_group_chain_name(kind, ["b"]) for kind in ("to", "ask")}
        assert {*nft.elements, *nft.chains} - empty == {network_set_name("b"), *chains}
        tables.set_owner_entries("task 3", {})
        written(tables, nft)
        assert {*nft.elements, *nft.chains} == empty


def test_a_full_rewrite_reaches_the_desired_table_from_any_state() -> None:
    """Whatever is there, one transaction leads to what is wanted, around other addresses too."""
    tables, nft = started()
    entries = build_service_entries(facts(affinity=True), [view(1), view(2)], [], LAYOUT).entries
    tables.set_owner_entries("web", entries)
    fresh = Nft()
    fresh.carry_out(tables.render_rebuild_transaction())
    tables.mark_written()
    written(tables, nft)
    assert fresh.elements["vips"] == {VIP: "goto vip_stick_64"}
    other = AddressLayout("10.192.8.0/23", LAYOUT.range_cidr, LAYOUT.vip_range_cidr)
    text = tables.render_rebuild_transaction(other)
    assert "snat to 10.192.8.1" in text
    assert tables.layout == other


def test_unapplied_changes_are_included_in_the_next_write() -> None:
    """Without `written` the same changes are in the next text, together with later ones."""
    tables, nft = started()
    tables.set_owner_entries("a", {NftEntry("known", "10.192.4.1"): ""})
    lost = tables.render_update_transaction()
    tables.set_owner_entries("b", {NftEntry("known", "10.192.4.2"): ""})
    text = written(tables, nft)
    assert "10.192.4.1" in lost
    assert set(nft.elements["known"]) == {"10.192.4.1", "10.192.4.2"}
    assert "10.192.4.1" in text


def test_long_element_lists_are_split_across_commands() -> None:
    """A command names a bounded number of elements."""
    tables, nft = started()
    count = ELEMENTS_PER_COMMAND * 2 + 1
    tables.set_owner_entries(
        "a",
        {
            NftEntry("known", f"10.{200 + n // 65536}.{n // 256}.{n % 256}"): ""
            for n in range(count)
        },
    )
    assert len(written(tables, nft).splitlines()) == 3
    assert len(nft.elements["known"]) == count


def test_the_base_table_has_its_chains_gateway_and_address_ranges() -> None:
    """The ranges and the gateway are in it, and every chain that it leads to."""
    nft = Nft()
    text = "\n".join(base_table_commands(LAYOUT))
    nft.carry_out(text)
    assert nft.chains.keys() == BASE_CHAINS
    assert LAYOUT.gateway == "10.192.2.1"
    assert LAYOUT.gateway_cidr == "10.192.2.1/23"
    for part in ("snat to 10.192.2.1", LAYOUT.subnet, LAYOUT.range_cidr, LAYOUT.vip_range_cidr):
        assert part in text
