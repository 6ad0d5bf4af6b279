"""`failover ready` is true wherever the images come from, and no move stops a service for one.

The oracle looks only at the images on the simulated nodes, and at the writer that they run.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from functools import partial

import pytest

from dray.images import imported_reference, is_sent, sent_reference
from dray.model import (
    Assignment,
    AttemptReport,
    AttemptState,
    ImageOptions,
    ImagePin,
    PullPolicy,
)
from dray.scheduler.features.risks.core.facts import Facts, ImageCopies, Managers, may_lack_registry
from dray.scheduler.features.risks.core.losses import Baseline
from dray.scheduler.features.risks.core.prediction import predict_risks
from dray.scheduler.features.risks.core.rehearsal import run_steps
from dray.scheduler.features.volumes import start_checks
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.node_checks import ImageCheck
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.simulation.replication.leader import SimLeader
from tests.simulation.replication.world import World, run_story
from tests.support.builders import (
    CLUSTER_ID,
    CountingIds,
    a_key,
    a_record,
    a_service,
    a_slot,
    a_task,
)

SEEDS = 30
ORIGINS = ("registry", "pinned", "built", "imported", "local", "never pulled")
IDS = {"db": "sha256:" + "a" * 64, "web": "sha256:" + "b" * 64}
FAILOVER_TIMEOUT_S = 50.0
COPY_TIMEOUT_S = 400.0


class _Leader(SimLeader):
    """Also has the reports of tasks. The task of `web` stays on the first node."""

    def tick(self):
        super().tick()
        assignments = self._mirror.snapshot.assignments if self._mirror.revision else {}
        attempts = {
            task.task_id: AttemptReport(
                task.task_id, 1, AttemptState.RUNNING, image_digest=IDS[task.slot.service]
            )
            for node_id, assignment in assignments.items()
            for task in assignment.tasks
            if self.world.has_image(self.world.nodes[node_id], task.slot.service)
        }
        self.observed = replace(self.observed, attempts=attempts)

    def _plan_tasks(self, node, assignment, revision, *, is_home):
        tasks = assignment.tasks if assignment else ()
        web = tuple(task for task in tasks if task.slot.service == "web")
        own = assignment and replace(assignment, tasks=tuple(t for t in tasks if t not in web))
        if node.assignment == assignment:
            node.assignment, kept = own, node.assignment
        else:
            kept = node.assignment
        planned = super()._plan_tasks(node, own, revision, is_home=is_home)
        node.assignment = kept
        return (*planned, *web) if is_home or (own and own.tasks) else web


class ImageWorld(World):
    """A database, and a service without data beside it. Only the first node has their images."""

    def __init__(self, loop, seed):
        """Draw the images, and what keeps them from other nodes."""
        super().__init__(loop, seed)
        self.draw = draw = random.Random(f"images {seed}")
        self.loss_max_s, self.volume_keys = 60.0, ("data",)
        self.origins = {name: draw.choice(ORIGINS) for name in IDS}
        self.is_registry_down = draw.random() < 0.3
        self.image_transfer_s = draw.choice((0.0, 10.0, 40.0))
        self.records = {}

    def _put(self, key, value):
        if key != keys.service_key(a_key("db")):
            super()._put(key, value)
            return
        first = next(iter(self.nodes.values()))
        for spec in (value.spec, a_service("web")):
            record = self.records[spec.name] = a_record(self._with_image(spec))
            super()._put(keys.service_key(a_key(spec.name)), record)
            reference = record.spec.pinned_image.reference
            first.images[reference] = IDS[spec.name]
            if self.origins[spec.name] in ("registry", "pinned"):
                self.registry[reference] = IDS[spec.name]
        tasks = (a_task(1, a_slot(1, "web")),)
        assignment = Assignment(CLUSTER_ID, first.node_id, tasks[0].epoch, 0, tasks)
        super()._put(keys.assignment_key(first.node_id), assignment)
        for node in self.nodes.values():
            node.is_image_disk_broken = self.draw.random() < 0.2

    def _with_image(self, spec):
        name, image_id, origin = f"{spec.name}:7", IDS[spec.name], self.origins[spec.name]
        image = {
            "built": ImageOptions(sent_reference(name, image_id)),
            "imported": ImageOptions(imported_reference(name, image_id)),
            "never pulled": ImageOptions(name, pull_policy=PullPolicy.NEVER),
        }.get(origin, ImageOptions(name))
        task = replace(spec.task, container=replace(spec.task.container, image=image))
        return replace(
            spec, task=task, image_pin=ImagePin(image_id) if origin == "pinned" else None
        )

    def elect(self):
        """Begin a term."""
        self.leaders.append(_Leader(self))

    async def settle(self):
        """Wait only for the writer: some of these clusters never become ready."""
        await self.wait_for(lambda: "no writer" * (self.checker.home.started_s is None), 30.0)

    def has_image(self, node, service):
        """Return whether a node has a service's image under a name that its tasks use."""
        return any(name in node.images for name in self.records[service].local_image_names)

    def can_get_image(self, node, service):
        """Count on the registry, but not on a copy, which the lost node may have had to send."""
        image = self.records[service].spec.pinned_image
        is_offered = image.reference in self.registry and not self.is_registry_down
        return self.has_image(node, service) or (is_offered and not is_sent(image.reference))

    async def describe(self):
        """Return the volume as `dray volume ls` gets it."""
        return await self.leaders[-1].api.describe()

    def predict_outages(self, volume):
        """Return the services that `dray cluster risks` expects to stay down without its node."""
        view, home = self.leaders[-1].parts.term.view(), self.checker.home
        context = PlanningContext(view.snapshot, view.observed, view.now_unix_s, CountingIds())
        base = Baseline(context, {home.name: frozenset({home.node_id})})
        key = VolumeKey(volume.project, volume.name)
        ids = {node.name: node_id for node_id, node in self.nodes.items()}
        images = {}
        for name, record in self.records.items():
            holders = {n for n, node in self.nodes.items() if self.has_image(node, name)}
            spares = {n for n in holders if record.spare_image_name in self.nodes[n].images}
            if may_lack_registry(record) and self.origins[name] != "registry":
                copies = ImageCopies(frozenset(holders), spares=frozenset(spares))
                images[record.local_image_names[0]] = copies
        ages_s = {ids[item.node]: item.age_s for item in volume.replicas if item.age_s is not None}
        base.facts = Facts(Managers(), images, {}, {key: ages_s}, {key: volume.failover_obstacle})
        run_steps(base.index_tasks())
        outages = (risk for risk in run_steps(predict_risks(base)) if risk.severity == "outage")
        return {service for risk in outages for service in risk.services}


async def lose_node(world: ImageWorld) -> None:
    """Switch the volume's node off at a random time, or as soon as it is said to be ready."""
    await world.start()
    home, deadline_s = world.checker.home, world.loop.time() + world.draw.uniform(0.0, 120.0)
    while not (volume := await world.describe()).is_failover_armed:
        if world.loop.time() >= deadline_s:
            break
        await asyncio.sleep(0.5)
    outages = world.predict_outages(volume)
    home.power_off()
    await asyncio.sleep(FAILOVER_TIMEOUT_S)
    new = world.checker.home
    runs = {"db": new.started_s is not None, "web": world.can_get_image(new, "web")}
    world.checker.counts["ready" if volume.is_failover_armed else "not ready"] += 1
    if volume.is_failover_armed and not (new is not home and all(runs.values())):
        world.checker.fail(f"false promise: it was ready, and {runs} with {world.origins}")
    if volume.is_failover_armed == ("db" in outages):
        world.checker.fail(f"disagreement: {volume}, and risks expect outages of {outages}")
    if new is not home and not runs["db"]:
        world.checker.fail("needless loss: it has failed over to a node without the image")


async def move(world: ImageWorld, *, reason: str) -> None:
    """Ask for a move once there is a replica; the writer stops only if it can start there."""
    await world.start()
    home = world.checker.home
    while not any(item.age_s is not None for item in (await world.describe()).replicas):
        await asyncio.sleep(0.5)

    def check(operation):
        if operation.is_holding and not world.has_image(world.nodes[operation.node_id], "db"):
            world.checker.fail(f"early stop: its new node lacks the image, of {world.origins}")

    world.checker.on_step = check
    if reason == "drain":
        world.set_drained(home, is_drained=True)
    elif reason == "user":
        world.leaders[-1].move(world.checker.pins["shop_data"].replication.holders[0])
    else:
        await home.shut_down()
        return
    await asyncio.sleep(FAILOVER_TIMEOUT_S)
    for node in world.nodes.values():
        node.is_image_disk_broken = False
    if reason == "drain":
        await world.wait_for(lambda: "not moved" * (world.checker.home is home), COPY_TIMEOUT_S)


@pytest.mark.parametrize("number", range(SEEDS))
def test_the_services_run_elsewhere_whenever_failover_ready_was_shown(number) -> None:
    """`dray cluster risks` agrees, and no failover gives up writes for a node without the image."""
    world = run_story(number, lose_node, ImageWorld)
    assert world.checker.violations == [], world.format_history()


@pytest.mark.parametrize("number", range(SEEDS // 2))
def test_no_move_stops_a_service_before_its_image_is_on_the_new_node(number) -> None:
    """A drain completes once the image can be copied."""
    reason = ("drain", "user", "shutdown")[number % 3]
    world = run_story(number, partial(move, reason=reason), ImageWorld)
    assert world.checker.violations == [], world.format_history()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("story", "kind"), [(lose_node, "false promise"), (partial(move, reason="user"), "early stop")]
)
def test_the_oracle_notices_a_leader_that_ignores_images(monkeypatch, story, kind) -> None:
    """Some of the first seeds have an image that no registry provides."""

    async def confirm(*_, **__):
        return ImageCheck()

    monkeypatch.setattr(start_checks, "prepare_start", confirm)
    violations = (run_story(seed, story, ImageWorld).checker.violations for seed in range(10))
    assert any(text.startswith(kind) for texts in violations for text in texts)
