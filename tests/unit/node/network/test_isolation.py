"""The table entries of this node's containers."""

from __future__ import annotations

from dray.model import (
    ContainerSpec,
    ImageOptions,
    NetworkAttachment,
    NetworkSpec,
    ProjectParts,
    TaskTemplate,
)
from dray.node.network.core.table.isolation import (
    TaskFirewallInfo,
    build_isolation_entries,
    build_task_firewall_info,
    derive_mac_address,
)
from dray.node.network.core.table.state import NftEntry, NftTableState, network_set_name
from tests.unit.node.network.builders import LAYOUT

PARTS = ProjectParts(
    "shop",
    (
        NetworkSpec("front", "shop_front"),
        NetworkSpec("vault", "shared-vault", external=True, internal=True),
    ),
)


def template(*networks: NetworkAttachment | str) -> TaskTemplate:
    """Return a template that is on these networks."""
    attached = tuple(
        each if isinstance(each, NetworkAttachment) else NetworkAttachment(each)
        for each in networks
    )
    return TaskTemplate(ContainerSpec(ImageOptions("web")), networks=attached)


def test_networks_use_full_names_and_any_non_internal_one_allows_egress() -> None:
    """Networks count by their full names; one that is not internal is enough to leave."""
    mac = "02:42:0a:c0:02:09"
    both = build_task_firewall_info("10.192.2.9", template("vault", "front"), PARTS)
    assert both == TaskFirewallInfo("10.192.2.9", mac, ("shared-vault", "shop_front"), True)
    assert not build_task_firewall_info("10.192.2.9", template("vault"), PARTS).allows_egress
    unknown = build_task_firewall_info("10.192.2.9", template("other"), PARTS)
    assert (unknown.networks, unknown.allows_egress) == (("other",), True)


def test_a_mac_address_derives_from_the_ip_unless_configured() -> None:
    """A container's hardware address follows from its address, unless the file names one."""
    assert derive_mac_address("10.192.2.255") == "02:42:0a:c0:02:ff"
    named = NetworkAttachment("front", mac_address="0A:00:00:00:00:01")
    assert (
        build_task_firewall_info("10.192.2.9", template(named), PARTS).mac_address
        == "0a:00:00:00:00:01"
    )


def test_a_task_gets_its_isolation_table_entries() -> None:
    """Who may reach it, whom it may ask, where it may go, and what it must look like."""
    tables = NftTableState(LAYOUT)
    task = TaskFirewallInfo("10.192.2.9", "02:42:0a:c0:02:09", ("a", "b"), True)
    entries = build_isolation_entries(task, tables)
    assert entries[NftEntry("locals", "10.192.2.9")].startswith("goto to_")
    assert entries[NftEntry("askers", "10.192.2.9")].startswith("goto ask_")
    others = {
        NftEntry("sources", "10.192.2.9 . 02:42:0a:c0:02:09"),
        NftEntry("selves", "10.192.2.9 . 10.192.2.9"),
        NftEntry("known", "10.192.2.9"),
        NftEntry("egress", "10.192.2.9"),
        NftEntry(network_set_name("a"), "10.192.2.9"),
        NftEntry(network_set_name("b"), "10.192.2.9"),
    }
    assert others <= entries.keys()
    inside = build_isolation_entries(
        TaskFirewallInfo("10.192.2.9", task.mac_address, ("a",), False), tables
    )
    assert NftEntry("egress", "10.192.2.9") not in inside
