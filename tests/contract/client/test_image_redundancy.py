"""The leader copies a built image that only one node has."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from types import SimpleNamespace

from dray.clock import SystemClock
from dray.errors import NotFound
from dray.scheduler.features.images.redundancy import RECHECK_INTERVAL_S, ImageRedundancy
from dray.scheduler.state.transfers import Transfers
from dray.views import ImageInfo, RolloutState
from tests.contract.client.rig import FakeRelay, cluster, project_of, with_nodes
from tests.contract.docker_api.rollouts import write_rollout
from tests.support.builders import a_service, node_id


class Nodes:
    """Relays to nodes of which some have the image; node 2 is of an older release."""

    def __init__(self, *holders: int) -> None:
        """Give some nodes the image."""
        self.holders = set(map(node_id, holders))
        self.asked = set()
        self.loads = []

    def connect(self, environment):
        """Return an environment that reaches these nodes."""
        transfers = Transfers(self, lambda _: None, bytes, environment.clock)
        return replace(environment, relays=self, transfers=transfers)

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


async def test_an_image_left_on_one_node_is_copied_once_to_a_second_node():
    """Also after the loss of a node; two copies are enough."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 4)
        await client.apply_project(project_of(a_service(image="web:dray-0123456789ab")))
        nodes = Nodes(1, 4)
        redundancy = ImageRedundancy(nodes.connect(made.first.environment))
        await redundancy.poll()
        assert not nodes.asked
        left = {node: seen for node, seen in made.observed.nodes.items() if node != node_id(4)}
        made.observed = replace(made.observed, nodes=left)
        made.lead()
        await redundancy.poll()
        await redundancy.poll()
        assert nodes.loads == [(node_id(3), [b"archive"])]


async def test_a_pruned_copy_of_the_running_image_is_restored():
    """The service was rolled back, so its newest revision has another image."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 3)
        for image in ("web:dray-0123456789ab", "web:bad"):
            await client.apply_project(project_of(a_service(image=image)))
        await write_rollout(made, RolloutState.ROLLED_BACK, 1, 2)
        nodes, clock = (
            Nodes(1, 3),
            SimpleNamespace(monotonic_s=lambda: 0.0, sleep=SystemClock().sleep),
        )
        environment = replace(nodes.connect(made.first.environment), clock=clock)
        redundancy = ImageRedundancy(environment)
        await redundancy.poll()
        nodes.holders.remove(node_id(3))
        await redundancy.poll()
        assert not nodes.loads
        clock.monotonic_s = lambda: RECHECK_INTERVAL_S
        await redundancy.poll()
        assert nodes.loads == [(node_id(3), [b"archive"])]
