"""After any history of commands and failures, a task runs what `dray history` shows for it.

The scheduler's API, its store and its planner are real. The nodes are a model that starts each
container from the assignment that the leader would send.
"""

from __future__ import annotations

import hashlib
import json
import random
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest

from dray.cli.views.lists import HistoryView
from dray.model import (
    AttemptReport,
    AttemptState,
    ConfigSpec,
    FileMount,
    ImagePin,
    LocalPath,
    LocalPlace,
    NodeCondition,
    ProjectSpec,
    SecretSpec,
    UpdateOrder,
    UpdatePolicy,
)
from dray.node.agent.core.container_request import list_file_requests
from dray.scheduler.commands.core.image_table import ImageTable, get_tag
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.planning.round.transactions import step_batches, verdict_batches
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.records import ContentRecord
from dray.scheduler.store.core.revisions import build_store_key
from dray.views import ChangeKind
from tests.contract.client.rig import cluster, with_nodes
from tests.support.builders import EPOCH, CountingIds, a_key, a_service, an_info, node_id

SERVICES = ("web", "worker")
NODES = (1, 2, 3)
# `key` is a private file, and `pw` a declared secret. Both services mount `shared`.
MOUNTED = {"web": ("shared", "own", "key", "pw"), "worker": ("shared", "pw")}
STEP_WEIGHTS = {
    **dict.fromkeys(("up", "failing_up", "up_service", "revert"), 3),
    **dict.fromkeys(("restart", "crash", "failover", "pull", "publish"), 2),
    **dict.fromkeys(("set_secret", "down", "undo_edits", "stop_and_start"), 1),
}
STEPS = 20
ROUNDS_MAX = 80
ROUND_S = 10.0  # longer than an update watches a task


@dataclass(frozen=True)
class Release:
    """What a container runs, apart from secrets."""

    digest: str
    files: tuple[tuple[str, bytes], ...]


@dataclass
class Container:
    """A task's container, with what it has read at its start."""

    service: str
    revision: int
    node: int
    release: Release
    password: bytes
    attempt: int

    @property
    def is_broken(self):
        """Whether it exits at once."""
        return any(content.startswith(b"bad") for _, content in self.release.files)


class Site:
    """A cluster, a checkout and a registry, and what their user expects each service to run."""

    def __init__(self, made, client, rng):
        self.made, self.client, self.rng = made, client, rng
        self.ids, self.columns = CountingIds(), ClusterViewBuilder()
        self.now_s, self.serial, self.down_node = made.clock.unix_s(), 0, None
        self.containers, self.attempts = {}, {}
        self.checkout = dict.fromkeys(("shared", "own", "key"), b"first")
        self.password = b"first"
        self.order = rng.choice(list(UpdateOrder))
        self.published = self.make_digest()
        self.next_digests = dict.fromkeys(SERVICES, self.published)  # for each one's next `up`
        self.expected = {}  # the release of each service
        self.served = {name: {} for name in SERVICES}  # the release of each good revision

    @property
    def snapshot(self):
        """The store."""
        return self.made.first.mirror.snapshot

    def make_content(self, prefix=b"good"):
        """Return a content that no file has had."""
        self.serial += 1
        return b"%s %d" % (prefix, self.serial)

    def make_digest(self):
        """Return the digest of a new image."""
        return f"sha256:{hashlib.sha256(self.make_content()).hexdigest()}"

    # --- the leader and the nodes ---

    async def settle(self):
        """Plan, commit and let the nodes work until nothing has changed for some rounds."""
        quiet = 0
        for _ in range(ROUNDS_MAX):
            reports = await self.run_nodes()
            nodes = {node_id(number): self.observe_node(number) for number in NODES}
            self.made.observed = ObservedState(nodes, reports)
            self.made.lead()
            snapshot, self.now_s = self.snapshot, self.now_s + ROUND_S
            planned = plan_round(
                snapshot,
                self.made.observed,
                self.columns,
                epoch=EPOCH,
                now_unix_s=self.now_s,
                ids=self.ids,
            )
            batches = [
                *verdict_batches(snapshot, planned.plan.verdicts),
                *step_batches(snapshot, planned.steps, EPOCH),
            ]
            for batch in batches:
                await self.made.write(*batch.operations)
            quiet = 0 if batches else quiet + 1
            if quiet == 3:
                return
        raise AssertionError("the cluster does not come to rest")

    def observe_node(self, number):
        """Return what the leader knows of a node."""
        condition = NodeCondition.DOWN if number == self.down_node else NodeCondition.READY
        return NodeObservation(condition, 0.0, an_info(number), has_reported_all_attempts=True)

    async def run_nodes(self):
        """Start and stop containers as the assignments say, and return the reports."""
        reports, running = {}, {}
        for number in set(NODES) - {self.down_node}:
            push = build_assignment_push(self.snapshot, node_id(number))
            for task in push.assignment.tasks if push else ():
                attempt = self.attempts.get(task.task_id, 1)
                report = AttemptReport(task.task_id, attempt, AttemptState.STOPPED)
                if not task.stop:
                    container = self.containers.get(task.task_id)
                    running[task.task_id] = container = container or await self.start(push, task)
                    report = replace(report, attempt=container.attempt, state=AttemptState.RUNNING)
                    if container.is_broken:
                        report = replace(report, state=AttemptState.FAILED, exit_code=1)
                reports[task.task_id] = report
        self.containers = running
        return reports

    async def start(self, push, task):
        """Return a task's container, with the image and the files that its node is sent."""
        (parts,), key = push.projects, (task.slot.service_key, task.service_revision)
        entry = next(e for e in push.assignment.specs if (e.service, e.service_revision) == key)
        files = {}
        for request in list_file_requests(SimpleNamespace(spec_entry=entry, project_parts=parts)):
            assert request.content in parts.contents, "the leader would refuse to send it"
            item = (await self.made.writer.get(build_store_key("shop", request.content))).item
            record = self.made.first.sealer.unseal(decode_as(item, ContentRecord))
            files[request.mount.source] = record.content
        password = files.pop("pw")
        digest = entry.template.container.image.reference.partition("@")[2]
        self.attempts[task.task_id] = attempt = self.attempts.get(task.task_id, 0) + 1
        number = next(n for n in NODES if node_id(n) == push.assignment.node_id)
        release = Release(digest, tuple(sorted(files.items())))
        return Container(task.slot.service, key[1], number, release, password, attempt)

    # --- what must hold ---

    async def check(self):
        """Compare each container with the user's expectation, and with `dray history`."""
        for name in SERVICES:
            containers = [one for one in self.containers.values() if one.service == name]
            assert [one.release for one in containers] == [self.expected[name]] * 2, name
            assert {one.password for one in containers} == {self.password}, name
            revisions = (await self.client.list_revisions("shop", name)).revisions
            history = json.loads(json.dumps(HistoryView(revisions, 0.0).to_json()))
            for container in containers:
                (shown,) = (row for row in history if row["revision"] == container.revision)
                assert shown["image_digest"] == container.release.digest
                (record,) = (one for one in revisions if one.revision == container.revision)
                digests = {
                    key: await self.hash(record, key, data) for key, data in container.release.files
                }
                assert shown["files"] == {f"/etc/{key}": value for key, value in digests.items()}
                self.served[name][container.revision] = container.release

    async def hash(self, record, key, content):
        """Return the digest of a file's content; that of a private file has a salt."""
        (ref,) = (ref for ref in record.files if ref.key == key)
        item = (await self.made.writer.get(build_store_key("shop", ref))).item
        salt = self.made.first.sealer.unseal(decode_as(item, ContentRecord)).salt
        return f"sha256:{hashlib.sha256(salt + content).hexdigest()}"

    # --- the user ---

    async def apply(self, names, files):
        """Deploy some services with these files, as `dray up` does."""
        table = ImageTable(self.snapshot, "shop")
        services = [self.build_service(name) for name in names]
        images = map(table.find_next_image, services)
        pins = [image.pin if image else ImagePin(self.published) for image in images]
        used = {key for name in names for key in MOUNTED[name]}
        contents = {key: data for key, data in files.items() if key in used}
        contents["pw"] = self.password
        secrets = [key for key in contents if key in ("key", "pw")]
        project = ProjectSpec(
            "shop",
            tuple(replace(spec, image_pin=pin) for spec, pin in zip(services, pins, strict=True)),
            configs=tuple(
                ConfigSpec(key, f"shop_{key}", content=contents[key])
                for key in sorted(contents.keys() - secrets)
            ),
            secrets=tuple(SecretSpec(key, f"shop_{key}", content=contents[key]) for key in secrets),
        )
        await self.client.apply_project(project)

    def build_service(self, name):
        """Return a service as the Compose file has it."""
        update = UpdatePolicy(order=self.order, prefers_rollback=True)
        spec = a_service(name, image="shop:latest", replicas=2, update=update)
        mounts = {key: FileMount(key, f"/etc/{key}") for key in MOUNTED[name] if key != "pw"}
        private = [mounts.pop("key")] if "key" in mounts else []
        secrets = (*private, FileMount("pw", "/run/secrets/pw"))
        container = replace(spec.task.container, configs=(*mounts.values(),), secrets=secrets)
        paths = (LocalPath("/etc", LocalPlace.COPY, "./etc"),)
        return replace(spec, task=replace(spec.task, container=container), local_paths=paths)

    async def deploy_checkout(self, names):
        """Deploy the checkout, whose files are good; a service without a change must stay."""
        before, old = dict(self.containers), dict(self.expected)
        await self.apply(names, self.checkout)
        for name in names:
            files = sorted(item for item in self.checkout.items() if item[0] in MOUNTED[name])
            self.expected[name] = Release(self.next_digests[name], tuple(files))
        await self.settle()
        for task_id, container in before.items():
            if old[container.service] == self.expected[container.service]:
                assert self.containers.get(task_id) is container, f"{container} was replaced"

    async def do_up(self, _):
        """Edit a file or none, and deploy all services."""
        if self.rng.random() < 0.7:
            self.checkout[self.rng.choice(list(self.checkout))] = self.make_content()
        await self.deploy_checkout(SERVICES)

    async def do_up_service(self, name):
        """Edit the shared file, and deploy one service."""
        self.checkout["shared"] = self.make_content()
        await self.deploy_checkout([name])

    async def do_undo_edits(self, name):
        """Restore the files that a service runs with, and deploy it."""
        self.checkout |= dict(self.expected[name].files)
        await self.deploy_checkout([name])

    async def do_failing_up(self, name):
        """Deploy one service or both with a bad file; nothing is expected to change."""
        key = self.rng.choice([key for key in MOUNTED[name] if key != "pw"])
        names = SERVICES if key == "shared" and self.rng.random() < 0.5 else [name]
        await self.apply(names, {**self.checkout, key: self.make_content(b"bad")})

    async def do_revert(self, name):
        """Revert a service to any kept revision that has served."""
        kept = {r.revision for r in (await self.client.list_revisions("shop", name)).revisions}
        number = self.rng.choice(sorted(kept & self.served[name].keys()))
        reply = await self.client.revert_service("shop", name, number)
        is_same = self.expected[name] == self.served[name][number]
        assert is_same or reply.service.kind is ChangeKind.REPLACED
        self.expected[name] = self.served[name][number]
        self.follow_deployed_pin(name)

    def follow_deployed_pin(self, name):
        """Expect the next `up` to keep the image that a service runs, unless a pull waits."""
        if not any(pin.service == name for pin in self.snapshot.tag_pins.get("shop", ())):
            self.next_digests[name] = self.expected[name].digest

    async def do_restart(self, name):
        """Stop and start a service's containers."""
        await self.client.restart_services("shop", [name])
        self.follow_deployed_pin(name)

    async def do_stop_and_start(self, name):
        """Stop a service, and start it again."""
        await self.client.scale_services("shop", {name: 0}, is_stop=True)
        await self.settle()
        await self.client.scale_services("shop", {name: 2})
        self.follow_deployed_pin(name)

    async def do_set_secret(self, _):
        """Give the declared secret a new value."""
        self.password = self.make_content()
        await self.client.set_secret("shop", "pw", self.password)
        for name in SERVICES:
            self.follow_deployed_pin(name)

    async def do_publish(self, _):
        """Move the tag in the registry."""
        self.published = self.make_digest()

    async def do_pull(self, name):
        """Resolve the tag again; that alone changes no container."""
        tag = get_tag(self.snapshot.services[a_key(name)].spec)
        await self.client.set_tag_pins("shop", {tag: self.published})
        self.next_digests = dict.fromkeys(SERVICES, self.published)

    async def do_down(self, _):
        """Remove the project, and deploy it again."""
        await self.client.remove_project("shop")
        await self.settle()
        assert not self.containers
        self.served = {name: {} for name in SERVICES}
        await self.deploy_checkout(SERVICES)

    async def do_crash(self, name):
        """Let a container exit, so that its node starts it again."""
        tasks = sorted(key for key, one in self.containers.items() if one.service == name)
        del self.containers[self.rng.choice(tasks)]

    async def do_failover(self, name):
        """Lose a node of a service until its tasks run elsewhere."""
        nodes = sorted(one.node for one in self.containers.values() if one.service == name)
        self.down_node = self.rng.choice(nodes)
        await self.settle()
        await self.check()
        self.down_node = None


def list_seeds():
    """Return the seeds; the main suite runs the first few."""
    return [pytest.param(seed, marks=[pytest.mark.slow] * (seed >= 3)) for seed in range(12)]


@pytest.mark.parametrize("seed", list_seeds())
async def test_each_task_has_the_image_and_the_files_of_its_revision(seed):
    """It also has those that its user expects: only `up` and `revert` change them."""
    rng = random.Random(seed)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, len(NODES))
        site = Site(made, client, rng)
        await site.deploy_checkout(SERVICES)
        await site.check()
        for step in rng.choices(list(STEP_WEIGHTS), list(STEP_WEIGHTS.values()), k=STEPS):
            name = rng.choice(SERVICES)
            print(step, name)  # shown if the test fails
            await getattr(site, f"do_{step}")(name)
            await site.settle()
            await site.check()
