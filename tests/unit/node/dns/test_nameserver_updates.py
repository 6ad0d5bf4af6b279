"""The name server's process is sent all that it needs, and each endpoint once."""

from __future__ import annotations

import asyncio

from dray.model import EndpointView, MemberState
from dray.node.dns.core.feed import DeltaEncoder
from dray.node.dns.frames import Kind, encode_frame, read_frame
from tests.support.clusters.dns import HOME, WEB, World, an_endpoint, node_id


class Rig:
    """A cluster, and a zone that is sent its changes."""

    def __init__(self) -> None:
        self.world = World()
        self.sent = DeltaEncoder()

    def tell(self) -> list[tuple[int, EndpointView | None]]:
        """Send the service as it is now; return the changes by slot."""
        view = self.world.view()
        update = self.sent.encode_update(view, WEB)
        self.world.zone.apply_update(update)
        entry = self.world.zone.get_service(WEB)
        assert (entry.endpoints if entry else ()) == view.endpoints(WEB)
        return [(key[0], update.changes[key]) for key in sorted(update.changes)]


def test_only_added_changed_or_removed_endpoints_are_sent() -> None:
    """Afterwards only its change or its removal is."""
    rig = Rig()
    rig.world.web(1, 2, 3)
    first = rig.tell()
    assert [view for _, view in first] == list(rig.world.view().endpoints(WEB))
    assert rig.tell() == []
    rig.world.web(1, 3)
    assert rig.tell() == [(2, None)]
    rig.world.web(1, 2, 3)
    assert rig.tell() == [first[1]]
    rig.world.publish("b", WEB, an_endpoint(1, "10.192.0.1", draining=True))
    assert rig.tell() == [(1, *rig.world.view().endpoints(WEB)), (2, None), (3, None)]


def test_a_nodes_endpoints_are_resent_when_its_member_state_changes() -> None:
    """What is known of the node is part of an endpoint: those of that node are sent anew."""
    rig = Rig()
    rig.world.publish(HOME, WEB, an_endpoint(1, "10.192.0.1"))
    rig.world.publish("b", WEB, an_endpoint(2, "10.192.2.1"))
    rig.tell()
    rig.world.set_member("b", MemberState.SUSPECT)
    ((_, anew),) = rig.tell()
    assert (anew.node_id, anew.member_state) == (node_id("b"), MemberState.SUSPECT)


def test_a_service_that_returns_after_removal_is_sent_again() -> None:
    """Both sides forget it, also if the view cannot tell what changed."""
    rig = Rig()
    rig.world.web(1)
    first = rig.tell()
    rig.world.withdraw("b", WEB)
    assert rig.sent.list_changed_services(rig.world.view(), -1) == [WEB]
    assert rig.tell() == [(1, None)]
    assert rig.sent.list_changed_services(rig.world.view(), -1) == []
    assert rig.world.zone.get_service(WEB) is None
    rig.world.web(1)
    assert rig.tell() == first


def test_task_replacements_within_a_slot_are_sent() -> None:
    """A slot's next task is beside the one before, and takes its place."""
    rig = Rig()
    both = (an_endpoint(1, "10.192.0.1", task=1), an_endpoint(1, "10.192.0.7", task=7))
    rig.world.publish("b", WEB, both[0])
    rig.tell()
    rig.world.publish("b", WEB, *both)
    assert [view.endpoint for _, view in rig.tell()] == [both[1]]
    rig.world.publish("b", WEB, both[1])
    assert rig.tell() == [(1, None)]


async def test_feed_messages_round_trip() -> None:
    """Endpoints are written in a way of their own; what ends within a message is no message."""
    world = World()
    world.web(1, 2, 3)
    update = DeltaEncoder().encode_update(world.view(), WEB)
    reader = asyncio.StreamReader()
    reader.feed_data(encode_frame(Kind.SERVICES, [update]) + encode_frame(Kind.START)[:-1])
    reader.feed_eof()
    assert await read_frame(reader) == (Kind.SERVICES, [update])
    assert await read_frame(reader) is None
