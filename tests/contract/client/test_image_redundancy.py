"""The leader copies a built image that only one node has."""

from __future__ import annotations

import contextlib
from dataclasses import replace

from dray.errors import NotFound
from dray.scheduler.leader.image_redundancy import ImageRedundancy
from dray.views import ImageInfo
from tests.builders import a_service, node_id
from tests.contract.client.rig import FakeRelay, cluster, project_of, with_nodes


class Nodes:
    """Relays to nodes of which some have the image; node 2 is of an older release."""

    def __init__(self, *holders: int) -> None:
        """Give some nodes the image."""
        self.holders = set(map(node_id, holders))
        self.asked = set()
        self.loads = []

    @contextlib.asynccontextmanager
    async def open(self, node, request):
        """Respond to a lookup, an export, a query by an empty archive, or the load after it."""
        script = [b"archive"]
        if request.inspect_images:
            script = [ImageInfo(image_id="id" if node in self.holders else "")]
        elif request.load_image:
            context = {} if node == node_id(2) else {"held_layers": "0"}
            script = [] if node in self.asked else [b"", NotFound("no image", context=context)]
            self.asked.add(node)
        relay = FakeRelay(script, request)
        yield relay
        if relay.inputs:
            self.loads.append((node, relay.inputs))


async def test_a_second_copy_is_made_once():
    """Also after the loss of a node; two copies are enough."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 4)
        await client.apply_project(project_of(a_service(image="web:dray-0123456789ab")))
        nodes = Nodes(1, 4)
        redundancy = ImageRedundancy(replace(made.first.syncs.environment, relays=nodes))
        await redundancy.poll()
        assert not nodes.asked
        left = {node: seen for node, seen in made.observed.nodes.items() if node != node_id(4)}
        made.observed = replace(made.observed, nodes=left)
        made.lead()
        await redundancy.poll()
        await redundancy.poll()
        assert nodes.loads == [(node_id(3), [b"archive"])]
