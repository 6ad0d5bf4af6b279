"""Tables use plain words where JSON has identifiers, and links survive the loss of a node."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cli.views.lists import NodesView
from dray.cluster.service_addresses import describe_service, find_floating_host
from dray.model import Fault, FaultKind, NodeCondition, PublishMode
from tests.support.builders import a_port, a_service
from tests.support.tui.fake_cluster import a_screen_node


def test_a_table_of_nodes_replaces_identifiers_that_explain_nothing():
    """JSON keeps them for scripts, which also look for `disk_full` in the table."""
    faults = tuple(Fault(kind, 0.0, "details") for kind in FaultKind)
    node = replace(a_screen_node(1), condition=NodeCondition.AGENT_DOWN, faults=faults)
    view = NodesView((node,))
    words = {word.strip(",") for word in " ".join(view.table().rows[0]).split() if "_" in word}
    assert words == {"disk_full", "inodes_low", "network_broken"}
    (item,) = view.to_json()
    assert (item["condition"], "daemon_late" in item["faults"]) == ("agent_down", True)


@pytest.mark.parametrize(
    ("mode", "published", "condition", "host"),
    [
        (PublishMode.INGRESS, 8080, NodeCondition.READY, "192.0.2.100"),
        (PublishMode.INGRESS, 8080, NodeCondition.DOWN, "192.0.2.1"),
        (PublishMode.HOST, 80, NodeCondition.READY, "192.0.2.100"),
        (PublishMode.HOST, 8080, NodeCondition.READY, "192.0.2.1"),
    ],
)
def test_a_link_uses_a_floating_address_that_leads_to_its_port(mode, published, condition, host):
    """Otherwise it leads to the service's node."""
    held = ("2001:db8::1", "192.0.2.100")
    holder = replace(a_screen_node(2), condition=condition, floating_addresses=held)
    spec = a_service(ports=(replace(a_port(80, published), mode=mode),))
    (address,) = describe_service(spec, "192.0.2.1", "192.0.2.3", find_floating_host([holder]))
    assert address.text == f"http://{host}:{published}"
