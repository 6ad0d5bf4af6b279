"""What is served of the previous daemon's table until gossip has told of everything."""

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


def test_what_the_table_led_to_is_read() -> None:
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


def test_what_cannot_be_read_is_left_out() -> None:
    """A table of another form is as good as none."""
    for text in ("", "table ip dray {\n}\n", LISTING.replace("elements", "things"), "\tmap vips {"):
        assert PreviousTable(text).entries() == {}


def test_clients_of_one_that_is_gone_are_spread_over_the_others() -> None:
    """A service with session affinity keeps the number of its places."""
    earlier = PreviousTable(LISTING)
    assert earlier.drop_backends(lambda address: address == LOCAL)
    assert not earlier.drop_backends(lambda address: address == LOCAL)
    entries = earlier.entries()
    assert entries[NftEntry("pubs", "tcp . 8080")] == "goto pub_stick_2"
    assert entries[NftEntry("pub_0", "tcp . 8080")] == f"{REMOTE} . 80"
    assert entries[NftEntry("vips", VIP)] == "goto vip_pick_3"


def test_a_start_serves_what_was_served_but_this_nodes_dead() -> None:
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


def test_a_container_of_this_node_that_ends_is_out_at_once() -> None:
    """The earlier table must not lead to it, whatever gossip says or not."""
    balancer, firewall = started()
    balancer.set_task(TaskId(task_id(7)), None)
    balancer.write_changes()
    assert firewall.served() == sorted([REMOTE, UNHEARD])


def test_what_this_node_publishes_counts_for_its_own_containers() -> None:
    """One that runs no more but is still a task's is out when the node has said so."""
    balancer, firewall = started()
    store = FactStore()
    heard(store, 1)
    balancer.set_view(store.view())
    balancer.write_changes()
    assert firewall.served() == sorted([REMOTE, UNHEARD])


def test_a_service_that_gossip_tells_of_replaces_its_entries() -> None:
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


def test_in_the_end_gossip_alone_counts() -> None:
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
