"""A leader's planning rounds, and nodes that start each container from its assignment."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from types import SimpleNamespace

from dray.model import AttemptReport, AttemptState, NodeCondition
from dray.node.agent.core.container_request import list_file_requests
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.planning.round.transactions import step_batches, verdict_batches
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.records import ContentRecord
from dray.scheduler.store.core.revisions import build_store_key
from tests.property.release_model import Content
from tests.support.builders import EPOCH, CountingIds, node_id

ROUNDS_MAX = 80
ROUND_S = 10.0  # longer than an update watches a task


@dataclass
class Container:
    """A task's container, with what it has read at its start."""

    service: str
    revision: int
    node: int
    content: Content
    password: bytes
    attempt: int
    image_id: str


class RunningCluster:
    """The containers of a `World`.

    Attributes:
        containers: By task.
        down_node: The node that is lost; None: all are ready.
    """

    def __init__(self, world):
        self.containers, self.down_node = {}, None
        self._world, self._made, self._attempts = world, world.made, {}
        self._ids, self._columns = CountingIds(), ClusterViewBuilder()
        self._ready = {
            node: replace(observation, has_reported_all_attempts=True)
            for node, observation in world.made.observed.nodes.items()
        }

    async def settle(self):
        """Plan, commit and let the nodes work until nothing has changed for some rounds."""
        made, quiet, nodes = self._made, 0, dict(self._ready)
        if self.down_node:
            lost = node_id(self.down_node)
            nodes[lost] = replace(nodes[lost], condition=NodeCondition.DOWN)
        for _ in range(ROUNDS_MAX):
            made.observed = ObservedState(nodes, await self._run_nodes())
            made.lead()
            made.clock.ahead_s += ROUND_S
            snapshot = made.first.mirror.snapshot
            planned = plan_round(
                snapshot,
                made.observed,
                self._columns,
                epoch=EPOCH,
                now_unix_s=made.clock.unix_s(),
                ids=self._ids,
            )
            batches = [
                *verdict_batches(snapshot, planned.plan.verdicts),
                *step_batches(snapshot, planned.steps, EPOCH),
            ]
            for batch in batches:
                await made.write(*batch.operations)
            quiet = 0 if batches else quiet + 1
            if quiet == 3:
                return
        raise AssertionError("the cluster does not come to rest")

    async def read_content(self, ref):
        """Return the stored record of a file."""
        item = (await self._made.writer.get(build_store_key("shop", ref))).item
        return self._made.first.sealer.unseal(decode_as(item, ContentRecord))

    async def _run_nodes(self):
        """Start and stop containers as the assignments say, and return the reports."""
        reports, running = {}, {}
        for number in sorted(self._world.nodes.keys() - {self.down_node}):
            push = build_assignment_push(self._made.first.mirror.snapshot, node_id(number))
            for task in push.assignment.tasks if push else ():
                key = task.task_id
                report = AttemptReport(key, self._attempts.get(key, 1), AttemptState.STOPPED)
                if not task.stop:
                    running[key] = self.containers.get(key) or await self._start(number, push, task)
                    report = replace(
                        report,
                        attempt=running[key].attempt,
                        state=AttemptState.RUNNING,
                        image_digest=running[key].image_id,
                    )
                    if running[key].content.is_broken:
                        report = replace(report, state=AttemptState.FAILED, exit_code=1)
                reports[key] = report
        self.containers = running
        return reports

    async def _start(self, node, push, task):
        """Return a task's container, with the image and the files that its node is sent."""
        (parts,), key = push.projects, (task.slot.service_key, task.service_revision)
        entry = next(e for e in push.assignment.specs if (e.service, e.service_revision) == key)
        files = {}
        for request in list_file_requests(SimpleNamespace(spec_entry=entry, project_parts=parts)):
            assert request.content in parts.contents, "the leader would refuse to send it"
            name = PurePosixPath(request.mount.target).name
            files[name] = (await self.read_content(request.content)).content
        password = files.pop("pw")
        image = self._get_image(node, entry.template.container.image.reference)
        self._attempts[task.task_id] = attempt = self._attempts.get(task.task_id, 0) + 1
        content = Content(image.word, tuple(sorted(files.items())))
        return Container(
            task.slot.service, key[1], node, content, password, attempt, image.image_id
        )

    def _get_image(self, node, reference):
        """Return a node's image, which it pulls or copies from another node if it lacks it."""
        world, engine = self._world, self._world.nodes[node]
        if engine.find(reference) is None and "@" in reference:
            world.pull(engine, reference)
        elif engine.find(reference) is None:
            copies = list(filter(None, (other.find(reference) for other in world.nodes.values())))
            assert copies, f"no node has {reference}"
            engine.add(reference, replace(copies[0]))
        return engine.find(reference)
