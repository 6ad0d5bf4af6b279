"""When a new port keeps the old task from stopping."""

import pytest

from dray.errors import AlreadyExists, Unavailable
from dray.model import PublishedPort, PublishMode
from dray.scheduler.nodes.starts import find_port_conflict
from tests.contract.client.rig import FakeRelays
from tests.support.builders import a_node, a_record, a_service, a_snapshot, a_task, node_id

BUSY, LOST = [AlreadyExists("port 81/tcp is used by another program")], [Unavailable("lost")]


@pytest.mark.parametrize(
    ("port", "own", "other", "is_conflict"),
    [
        (PublishedPort(80, 81), BUSY, BUSY, True),
        (PublishedPort(80, 81), BUSY, [], False),
        (PublishedPort(80, 81), LOST, BUSY, False),
        (PublishedPort(80, 81, mode=PublishMode.HOST), BUSY, [], True),
        (PublishedPort(80, 81, takes_over=True), BUSY, BUSY, False),
        (PublishedPort(80, 80), BUSY, BUSY, False),
    ],
    ids=["everywhere", "on one node", "lost node", "host mode", "taken over", "not new"],
)
async def test_a_busy_port_is_a_conflict_unless_another_node_can_publish_it(
    port, own, other, is_conflict
):
    """In ingress mode, one node that can publish it is enough."""
    old = a_record(a_service(ports=(PublishedPort(80, 80),)))
    snapshot = a_snapshot([old], {1: [a_task(1)]}, nodes=[a_node(2)])
    relays = FakeRelays()
    relays.scripts = {node_id(1): own, node_id(2): other}
    new = a_record(a_service(ports=(port,)), revision=2)
    assert bool(await find_port_conflict(relays, snapshot, new, node_id(1))) is is_conflict
