"""Changes that are written together make the same table as one by one, with less work."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from dray.machine.tools import CommandFailed
from dray.model import Fact, FactKey, FactVersion, Member, MemberState, ServiceKey
from dray.node.gossip.core.facts.packing import encode_service_facts, service_fact_name
from dray.node.gossip.core.facts.store import FactStore
from dray.node.interfaces import NetworkConfig
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.core.table.load_balancing import (
    NodePort,
    ServiceEntries,
    build_service_entries,
)
from dray.node.network.core.table.state import network_set_name
from dray.node.network.linux.firewall import Firewall
from dray.node.network.linux.port_claims import PortClaims
from tests.lab.ports import free_port
from tests.support.builders import a_port
from tests.unit.node.network.balancer_rig import WrittenFirewall, heard, started, task
from tests.unit.node.network.builders import LAYOUT, facts, node_id, task_id, view

OTHERS = ("10.192.4.3", "10.192.6.4", "10.192.8.5")
PORT = NodePort("tcp", "127.0.0.1", 8081, 80)

Change = Callable[[LoadBalancerTable], None]


def changes() -> list[Change]:
    """Return what happens: nodes are heard one by one; tasks come, publish a port, and go."""
    store = FactStore()

    def hear(node: int, *addresses: str, version: int = 1) -> Change:
        def take(balancer: LoadBalancerTable) -> None:
            heard(store, node, *addresses, version=version)
            balancer.set_view(store.view())

        return take

    return [
        *(hear(node, address) for node, address in enumerate(OTHERS, 2)),
        lambda balancer: balancer.set_task(task_id(7), None),
        lambda balancer: balancer.set_task(task_id(1), task(9, "shop_back", "shop_default")),
        lambda balancer: balancer.set_task(task_id(1), task(9, "shop_default", ports=(PORT,))),
        hear(1, "10.192.2.9"),
        LoadBalancerTable.end_handover,
        hear(3, version=2),
    ]


def outcome(firewall: WrittenFirewall) -> dict[str, object]:
    """Return what the table does, whatever place an endpoint has."""
    elements = firewall.nft.elements
    kept = {name: held for name, held in elements.items() if held and not name.startswith("vip_")}
    return {**kept, "served": firewall.served()}


def test_batched_and_single_writes_give_the_same_table() -> None:
    """The table is the same, and so are the connections that stay."""
    together, at_once = started()
    one_by_one, in_turn = started()
    for change in changes():
        change(together)
    together.write_changes()
    for change in changes():
        change(one_by_one)
        one_by_one.write_changes()
    together.close_ended_connections()
    assert outcome(at_once) == outcome(in_turn)
    assert at_once.served() == ["10.192.2.9", "10.192.4.3", "10.192.8.5"]
    assert OTHERS[0] in at_once.nft.elements[network_set_name("shop_default")]
    assert PORT.host_ip in next(iter(at_once.nft.elements["ats"]))
    assert not at_once.ended & set(at_once.served())


def test_pending_removals_are_applied_after_failed_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the change nor the whole table could be written: the next write replaces all."""
    balancer, firewall = started()
    store = FactStore()
    for version, addresses in enumerate([OTHERS[:1], ()], 1):
        heard(store, 2, *addresses, version=version)
        balancer.set_view(store.view())
        if addresses:
            balancer.end_handover()
            balancer.write_changes()
            assert addresses[0] in firewall.nft.elements[network_set_name("shop_default")]

    def refuse(text: str) -> None:
        raise CommandFailed("no memory")

    with monkeypatch.context() as broken:
        broken.setattr(firewall.nft, "carry_out", refuse)
        with pytest.raises(CommandFailed):
            balancer.write_changes()
    assert not balancer.is_table_intact()
    balancer.write_changes()
    assert OTHERS[0] not in firewall.nft.elements[network_set_name("shop_default")]


def test_a_contested_port_passes_on_when_its_holder_withdraws_or_its_node_dies() -> None:
    """In the write that takes it from another one; what only a dead node has left holds no port."""
    balancer, firewall = started()
    balancer.end_handover()
    store = FactStore()
    key = f"tcp . {free_port()}"

    def publish(service: str, node: int, *, version: int = 1, is_there: bool = True) -> None:
        port = a_port(80, int(key.rpartition(" ")[2]))
        told = replace(
            facts(""), published=(port,), endpoints=(view(node, service=service).endpoint,)
        )
        value = encode_service_facts(told) if is_there else None
        name = FactKey(node_id(node), service_fact_name(ServiceKey("shop", service)))
        assert value is None or isinstance(value, bytes)
        store.merge(Fact(name, FactVersion(1, version), value), 0.0)

    def leads_to() -> str:
        balancer.set_view(store.view())
        balancer.write_changes()
        return firewall.nft.elements["pub_0"].get(key, "")

    def put(node: int, state: MemberState = MemberState.ALIVE) -> None:
        store.put_member(Member(node_id(node), f"n{node}", f"10.0.0.{node}", 7401, 1, 0, state))

    put(2)
    put(3)
    publish("old", 2)
    first = leads_to()
    publish("new", 3)
    assert leads_to() == first
    assert "published by shop/old" in str(balancer.list_service_ports({}))
    publish("old", 2, version=2, is_there=False)
    second = leads_to()
    assert second not in (first, "")
    publish("old", 2, version=3)
    assert leads_to() == second
    put(3, MemberState.DEAD)
    assert leads_to() == first
    assert "published by shop/old" in str(balancer.list_service_ports({}))
    balancer._port_claims.close()


def test_a_service_is_computed_once_per_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """However often gossip told of it; a task that publishes nothing of its own costs none."""
    worked_out = 0

    def counted(*arguments: Any) -> ServiceEntries:
        nonlocal worked_out
        worked_out += 1
        return build_service_entries(*arguments)

    monkeypatch.setattr("dray.node.network.core.table.service_table.build_service_entries", counted)
    balancer, _ = started()
    for change in changes():
        change(balancer)
    worked_out = 0
    balancer.write_changes()
    assert worked_out == 1
    balancer.set_task(task_id(2), task(10, "shop_default"))
    balancer.write_changes()
    assert worked_out == 1


@pytest.mark.parametrize(
    ("version", "has_list"),
    [("v1.0.4", False), ("unknown", False), ("v1.0.10", True), ("v1.1.7", False)],
)
def test_an_untested_nftables_version_uses_shared_maps(monkeypatch, version, has_list):
    """A large service is balanced over the shared maps there."""
    monkeypatch.setattr("dray.node.network.linux.firewall.run_tool", lambda *_: version)
    ranges = (LAYOUT.subnet, LAYOUT.range_cidr, LAYOUT.vip_range_cidr)
    config, firewall = NetworkConfig(node_id(1), "10.0.0.1", *ranges), WrittenFirewall()
    has_lists = Firewall().supports_lists()
    balancer = LoadBalancerTable(config, firewall, PortClaims(), has_lists=has_lists)
    store, addresses = FactStore(), sorted(f"10.192.4.{last}" for last in range(2, 50))
    heard(store, 2, *addresses)
    balancer.set_view(store.view())
    balancer.write_changes()
    assert firewall.served() == addresses
    assert any(name.startswith("list_") for name in firewall.nft.chains) == has_list
