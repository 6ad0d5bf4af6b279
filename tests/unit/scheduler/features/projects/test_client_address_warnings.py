"""`dray up` warns when an older node hides the addresses of clients."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import NodeCondition, ProjectSpec, PublishedPort, PublishMode
from dray.scheduler.features.projects.core.client_addresses import list_client_address_warnings
from dray.scheduler.planning.reconcile import NodeObservation
from tests.support.builders import a_service, an_info


@pytest.mark.parametrize(
    ("port", "wire_minor", "count"),
    [
        (PublishedPort(80, 8080), 17, 1),
        (PublishedPort(80, 8080), 18, 0),
        (PublishedPort(80, 8080, mode=PublishMode.HOST), 17, 0),
        (PublishedPort(80, 8080, host_ip="127.0.0.1"), 17, 0),
    ],
)
def test_only_a_port_that_an_older_node_forwards_gets_a_warning(port, wire_minor, count):
    """It names that node."""
    infos = (an_info(1), replace(an_info(2), wire_minor=wire_minor))
    nodes = {info.node_id: NodeObservation(NodeCondition.READY, 0.0, info=info) for info in infos}
    project = ProjectSpec("shop", services=(replace(a_service(), ports=(port,)),))
    assert ["n2" in text for text in list_client_address_warnings(project, nodes)] == [True] * count
