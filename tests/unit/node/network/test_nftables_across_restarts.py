"""The previous daemon's table keeps serving until gossip has caught up."""

from __future__ import annotations

from dray.model import Health, ServiceKey
from dray.names import TaskId
from dray.node.gossip.core.facts.store import FactStore
from dray.node.network.core.attachments import AttachedTask
from dray.node.network.core.table.handover import PreviousTable
from dray.node.network.core.table.isolation import TaskFirewallInfo, derive_mac_address
from dray.node.network.core.table.state import NftEntry
from tests.unit.node.network.balancer_rig import (
    GONE,
    LISTING,
    LOCAL,
    REMOTE,
    UNHEARD,
    heard,
    started,
)
from tests.unit.node.network.builders import VIP, task_id


def test_backends_are_read_from_the_previous_table() -> None:
    """Every place of every key; one of which a place is missing is left out."""
    entries = PreviousTable(LISTING).entries()
    assert entries[NftEntry("vips", VIP)] == "goto vip_pick_4"
    assert [entries[NftEntry(f"vip_{place}", VIP)] for place in range(4)] == [
        LOCAL, GONE, REMOTE, UNHEARD,
    ]  # fmt: skip
    assert entries[NftEntry("pubs", "tcp . 8080")] == "goto pub_stick_2"
    assert NftEntry("pubs", "udp . 53") not in entries
    assert {entry.key for entry in entries if entry.set_name == "known"} == {
        LOCAL, GONE, REMOTE, UNHEARD,
    }  # fmt: skip
    assert NftEntry("net_0123456789ab", REMOTE) in entries
    assert not any(entry.set_name == "peers" for entry in entries)


def test_an_unreadable_previous_table_is_ignored() -> None:
    """A table of another form is as good as none."""
    for text in ("", "table ip dray {\n}\n", LISTING.replace("elements", "things"), "\tmap vips {"):
        assert PreviousTable(text).entries() == {}


def test_clients_of_a_removed_backend_are_spread_over_the_others() -> None:
    """A service with session affinity keeps the number of its places."""
    earlier = PreviousTable(LISTING)
    assert earlier.drop_backends(lambda address: address == LOCAL)
    assert not earlier.drop_backends(lambda address: address == LOCAL)
    entries = earlier.entries()
    assert entries[NftEntry("pubs", "tcp . 8080")] == "goto pub_stick_2"
    assert entries[NftEntry("pub_0", "tcp . 8080")] == f"{REMOTE} . 80"
    assert entries[NftEntry("vips", VIP)] == "goto vip_pick_3"


def test_startup_keeps_previous_backends_except_dead_local_ones() -> None:
    """Before anything is heard, and also when a container starts meanwhile."""
    balancer, firewall = started()
    assert firewall.served() == sorted([LOCAL, REMOTE, UNHEARD])
    assert firewall.served("10.224.0.2") == []
    new = TaskFirewallInfo(
        "10.192.2.9", derive_mac_address("10.192.2.9"), ("x",), allows_egress=True
    )
    balancer.set_task(task_id(9), AttachedTask(ServiceKey("shop", "db"), new))
    balancer.write_changes()
    assert firewall.served() == sorted([LOCAL, REMOTE, UNHEARD])
    assert balancer.problems() == ()
    assert not any(ports.refusals for ports in balancer.list_service_ports({}))


def test_an_exited_local_container_is_removed_at_once() -> None:
    """The earlier table must not lead to it, whatever gossip says or not."""
    balancer, firewall = started()
    balancer.set_task(TaskId(task_id(7)), None)
    balancer.write_changes()
    assert firewall.served() == sorted([REMOTE, UNHEARD])


def test_this_nodes_gossip_facts_remove_its_stale_backends_from_the_old_table() -> None:
    """One that runs no more but is still a task's is out when the node has said so."""
    balancer, firewall = started()
    store = FactStore()
    heard(store, 1)
    balancer.set_view(store.view())
    balancer.write_changes()
    assert firewall.served() == sorted([REMOTE, UNHEARD])


def test_a_gossiped_service_replaces_its_previous_entries() -> None:
    """Usable endpoints do; last resorts wait until all was heard."""
    balancer, firewall = started()
    store = FactStore()
    heard(store, 2, REMOTE, health=Health.STARTING)
    balancer.set_view(store.view())
    balancer.write_changes()
    assert firewall.served() == sorted([LOCAL, REMOTE, UNHEARD])
    heard(store, 2, REMOTE, version=2)
    balancer.set_view(store.view())
    balancer.write_changes()
    assert firewall.served() == [REMOTE]


def test_after_the_handover_only_gossiped_backends_remain() -> None:
    """What nobody has told of is out, and connections to it are ended."""
    balancer, firewall = started()
    store = FactStore()
    heard(store, 2, REMOTE, health=Health.STARTING)
    balancer.set_view(store.view())
    balancer.end_handover()
    balancer.write_changes()
    assert firewall.served() == [REMOTE]
    assert "8080" not in str(firewall.nft.elements["pubs"])
    balancer.close_ended_connections()
    assert firewall.ended == {LOCAL, UNHEARD}
    balancer.end_handover()
