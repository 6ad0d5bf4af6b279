"""The leader gives the image of each service to further nodes."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.clock import SystemClock
from dray.errors import NotFound, PermissionDenied
from dray.model import ConstraintOp, ImagePin, NodeUsage, Placement, PlacementConstraint
from dray.scheduler.features.images.redundancy import (
    POLL_INTERVAL_S,
    RECHECK_INTERVAL_S,
    ImageRedundancy,
    MissingCopy,
)
from dray.scheduler.nodes.images import ImagePuller
from dray.scheduler.state.transfers import Transfers
from dray.views import ImageInfo, RolloutState, StorageAnswer, StoredImage
from tests.contract.client.rig import FakeRelay, cluster, project_of, running, with_nodes
from tests.contract.docker_api.rollout_state import write_rollout
from tests.support.builders import a_key, a_node, a_service, a_slot, a_task, node_id

PIN = ImagePin("sha256:" + "1" * 64)


class Nodes:
    """Relays to nodes of which some have the image; node 2 refuses every copy."""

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


class Engines:
    """Relays to nodes whose images, by name, are kept in `ids`."""

    def __init__(self, images, registry_error=None) -> None:
        """Give each node number its images."""
        self.ids = defaultdict(dict, {node_id(n): dict(ids) for n, ids in images.items()})
        self.registry_error, self.pulls, self.now_s = registry_error, 0, 0.0

    def start(self, made) -> ImageRedundancy:
        """Return the loop of a leader that reaches these nodes."""
        environment = Nodes.connect(self, made.first.environment)
        clock = SimpleNamespace(monotonic_s=lambda: self.now_s, sleep=SystemClock().sleep)
        return ImageRedundancy(replace(environment, clock=clock))

    def list_holders(self, name):
        """Return the numbers of the nodes that have an image."""
        return [n for n in range(1, 7) if name in self.ids[node_id(n)]]

    @contextlib.asynccontextmanager
    async def open(self, node, request):
        """Respond as a node does; an archive is the id of its image."""
        ids, script = self.ids[node], []

        def find(lookup):
            has_id = lookup.image_id in ids.values()
            return lookup.image_id if has_id else ids.get(lookup.reference, "")

        if query := request.inspect_images:
            script = [ImageInfo(index, find(lookup)) for index, lookup in enumerate(query.images)]
        elif request.storage:
            script = [
                StorageAnswer(tuple(StoredImage(id_, size_bytes=100) for id_ in ids.values()))
            ]
        elif request.remove_storage:
            del ids[request.remove_storage.images[0]]
        elif request.save_image:
            script = [find(request.save_image).encode() or NotFound("no image")]
        elif request.fetch_image:
            self.pulls += 1
            script = [self.registry_error] if self.registry_error else []
            ids.update({} if script else {request.fetch_image.reference: "pulled"})
        elif ids.pop("offered", None) is None:
            ids["offered"], script = "", [b"", NotFound("no image", context={"held_layers": "0"})]
        relay = FakeRelay(script, request)
        yield relay
        if relay.inputs:
            ids[request.load_image.reference] = relay.inputs[0].decode()


def report(made, image_id="v1", **used_bytes):
    """Have the task of `web` run an image, and nodes (`n2=`) use so much of 1,000 bytes."""
    task = a_task(1, a_slot(1))
    nodes = dict(made.observed.nodes)
    for name, size_bytes in used_bytes.items():
        node = nodes[key := node_id(int(name[1]))]
        info = replace(node.info, capacity=replace(node.info.capacity, disk_bytes=1_000))
        nodes[key] = replace(node, info=info, usage=NodeUsage(disk_bytes=size_bytes))
    attempts = {task.task_id: replace(running(task), image_digest=image_id)}
    made.observed = replace(made.observed, nodes=nodes, attempts=attempts)
    made.lead()


async def run_on_first_node(made, service):
    """Deploy a service whose only task runs on node 1, and return its record."""
    async with made.client() as client:
        await client.apply_project(project_of(service))
    await made.assign({1: [a_task(1, a_slot(1))]})
    report(made)
    return made.first.environment.mirror.snapshot.services[a_key()]


@pytest.mark.parametrize("registry_error", [None, PermissionDenied("the login has expired")])
async def test_a_spare_image_is_pulled_or_copied_once_an_eligible_node_has_space(registry_error):
    """It is copied if the registry refuses. Until then, the reason is known."""
    constraint = PlacementConstraint("node.hostname", ConstraintOp.NOT_EQUAL, "n2")
    service = replace(a_service(placement=Placement((constraint,))), image_pin=PIN)
    async with cluster() as made:
        await with_nodes(made, 3)
        pulled, copied = (await run_on_first_node(made, service)).local_image_names
        engines = Engines({1: {pulled: "v1"}}, registry_error)
        redundancy = engines.start(made)
        report(made, n3=750)
        await redundancy.poll()
        missing = MissingCopy(frozenset({node_id(1)}), "n3: its disk has too little free space")
        assert (redundancy.list_missing_copies(), engines.pulls) == ({a_key(): missing}, 0)
        report(made, n3=600)
        engines.now_s += POLL_INTERVAL_S
        await redundancy.poll()
        holders = engines.list_holders(pulled), engines.list_holders(copied)
        assert holders == (([1], [3]) if registry_error else ([1, 3], []))
        assert redundancy.list_missing_copies() == {}


async def test_a_local_image_is_copied_to_a_new_node_and_again_after_a_rebuild():
    """No registry is asked for its name, and no node's own tag changes."""
    async with cluster() as made:
        await with_nodes(made, 1)
        spare = (await run_on_first_node(made, a_service(image="app"))).spare_image_name
        engines = Engines({1: {"app": "v1"}, 3: {"app": "of a user"}})
        redundancy = engines.start(made)
        await redundancy.poll()
        await made.register(a_node(2), a_node(3))
        for image_id in ("v1", "v2"):
            engines.ids[node_id(1)]["app"] = image_id
            report(made, image_id)
            engines.now_s += RECHECK_INTERVAL_S
            await redundancy.poll()
            assert engines.ids[node_id(2)] == {spare: image_id}
        assert (engines.ids[node_id(3)], engines.pulls) == ({"app": "of a user"}, 0)


async def test_the_spare_image_copy_goes_to_a_node_in_another_zone():
    """A node of the same zone that has it is not enough."""
    async with cluster() as made:
        await made.register(*(a_node(n, labels={"zone": "ab"[n == 5]}) for n in range(1, 7)))
        made.lead()
        record = await run_on_first_node(made, replace(a_service(), image_pin=PIN))
        name = record.local_image_names[0]
        engines = Engines({1: {name: "v1"}, 2: {name: "v1"}})
        await engines.start(made).poll()
        assert engines.list_holders(name) == [1, 2, 5]


async def test_a_pull_of_an_image_that_no_registry_has_copies_it_from_another_node():
    """The copy gets the name of a spare."""
    async with cluster() as made:
        await with_nodes(made, 2)
        record = await run_on_first_node(made, a_service(image="app"))
        engines = Engines({1: {"app": "v1"}}, NotFound("no such repository"))
        report(made)
        puller = ImagePuller(Nodes.connect(engines, made.first.environment), None)
        assert await puller.fetch_spare(node_id(2), record) == "v1"
        assert engines.ids[node_id(2)] == {record.spare_image_name: "v1"}
