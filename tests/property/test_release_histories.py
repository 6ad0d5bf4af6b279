"""The invariants of docs/concepts/releases.md hold after any history of commands and failures.

The library's `up`, the manager's pipeline, its choice of images, the store and the planner are
real. Docker, the registry and the nodes are fakes. `release_model` says what must be the result.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import random
import time
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest

from dray.cli.views.lists import HistoryView
from dray.deploy import deployment
from dray.deploy.client import ComposeClient
from dray.deploy.images import local_builds
from dray.deploy.waiting import wait_for_result
from dray.errors import FailedPrecondition
from dray.scheduler.features.projects.pipeline.images import ImageStep
from dray.scheduler.store.core.keys import release_key, service_key
from dray.views import ReleaseState, WaitOutcome, WaitQuery, WriteKind
from tests.contract.client.image_world import Engine, digest_of, open_world
from tests.contract.client.rig import DEADLINE_S
from tests.property.release_cluster import RunningCluster
from tests.property.release_model import Model
from tests.support.builders import a_key

SERVICES = ("web", "worker")
COMPUTERS = ("anna", "ben")
PULLED, BUILT, ON_NODES = "example.com/app:latest", "app", "local"
# The image names of the services. `web` builds BUILT; users build ON_NODES with a node's Docker.
LAYOUTS = ((BUILT, BUILT), (PULLED, PULLED), (BUILT, PULLED), (ON_NODES, ON_NODES))
# `key` is a private file. Both services mount `shared`, and the declared secret `pw`.
MOUNTED = {"web": ("key", "own", "shared"), "worker": ("shared",)}
REPLICAS = 2
STEP_WEIGHTS = {
    **dict.fromkeys(("up", "new_image", "slow_up"), 5),
    **dict.fromkeys(("failing_up", "revert_project", "revert_service", "overtaken_up"), 3),
    **dict.fromkeys(("killed_up", "scale", "failover"), 2),
    **dict.fromkeys(("restart", "crash", "set_secret", "down", "undo_edits", "stop_and_start"), 1),
}
OVERLAPPING_STEPS = (
    "release_image",
    "release_image",
    "up",
    "revert_project",
    "revert_service",
    "scale",
)
STEPS = 24


@dataclass(frozen=True)
class Up:
    """A `dray up` of some services, from a computer whose checkout has these files."""

    names: tuple[str, ...]
    computer: str
    files: dict[str, bytes]
    build: str = ""  # with `--build`, the image that this makes


def write_files(directory, files):
    """Write a checkout; only its owner may read `key`."""
    for name, content in files.items():
        (directory / name).write_bytes(content)
        (directory / name).chmod(0o600 if name == "key" else 0o644)


class Site:
    """A cluster, a registry, and two users who share a repository but not their images."""

    def __init__(self, world, client, rng, layout, monkeypatch):
        self.world, self.client, self.rng = world, client, rng
        self.cluster, self.serial = RunningCluster(world), 0
        self.tags = dict(zip(SERVICES, layout, strict=True))
        self.model = Model(self.tags, "first")
        self.engines = {name: Engine() for name in COMPUTERS}
        self.checkout, self.password = dict.fromkeys(MOUNTED["web"], b"first"), b"first"
        self.order = rng.choice(["start-first", "stop-first"])
        self.stored = {}  # by number: each release as it was first seen
        self.origins = {name: {} for name in SERVICES}  # the model's release of each revision
        self.awaited = None  # the last deployment: its response, and its contents
        self.gate = None  # holds the next deployment between its plan and its write
        self.patch(monkeypatch)

    def patch(self, monkeypatch):
        """Let the clients' clocks follow the cluster's, and let a pull be slow."""
        clock, fetch = self.world.made.clock, ImageStep.fetch
        ahead = SimpleNamespace(monotonic=lambda: time.monotonic() + clock.ahead_s)
        monkeypatch.setattr(deployment, "time", ahead)
        monkeypatch.setattr(local_builds, "time", ahead)

        async def fetch_slowly(step, show):
            gate, self.gate = self.gate, None
            await fetch(step, show)
            if gate is not None:
                gate.reached.set()
                try:
                    await gate.opened.wait()
                finally:
                    gate.left.set()

        monkeypatch.setattr(ImageStep, "fetch", fetch_slowly)

    @property
    def snapshot(self):
        """The store."""
        return self.world.made.first.mirror.snapshot

    def make_word(self, prefix="good"):
        """Return a content that no file and no image has had."""
        self.serial += 1
        return f"{prefix} {self.serial}"

    def list_containers(self, name):
        """Return a service's containers."""
        return [one for one in self.cluster.containers.values() if one.service == name]

    # --- what must hold ---

    async def step(self, step):
        """Run a command, and check what it has stored."""
        name = self.rng.choice(SERVICES)
        print(step, name)  # shown if the test fails
        self.world.tick()
        await getattr(self, f"do_{step}")(name)
        self.world.tick()
        self.check_store()

    def check_store(self):
        """Check that releases are whole, never change, and have the model's numbers (1 and 2)."""
        snapshot = self.snapshot
        releases = {number: one for (_, number), one in snapshot.releases.items()}
        assert sorted(releases) == [one.number for one in self.model.releases]
        for number, release in releases.items():
            keys = [(a_key(entry.service), entry.service_revision) for entry in release.services]
            records = [snapshot.service_revision(*key) for key in keys]
            content = release.parts, release.contents, [(r.spec, r.files) for r in records]
            if number not in self.stored and number == max(releases):
                for record in (record for record in records if record.release == number):
                    written = snapshot.mod_revisions[service_key(a_key(record.spec.name))]
                    assert written == snapshot.mod_revisions[release_key("shop", number)]
            assert self.stored.setdefault(number, content) == content
        for name in SERVICES:
            revision = self.world.find_record(name).revision
            self.origins[name].setdefault(revision, self.model.releases[-1])

    async def settle(self):
        """Let the cluster work, and compare its containers with the model (3, 4 and 5)."""
        before, model = dict(self.cluster.containers), self.model
        unchanged = {name for name in SERVICES if model.running.get(name) == model.contents[name]}
        await self.cluster.settle()
        model.settle()
        for name in SERVICES:
            containers = self.list_containers(name)
            contents = [one.content for one in containers]
            assert contents == [model.running[name]] * model.replicas[name], name
            assert {one.password for one in containers} == {self.password}, name
        return [
            container
            for task, container in before.items()
            if container.service in unchanged and self.cluster.containers.get(task) is not container
        ]

    async def check_outcome(self, *, is_settled):
        """Check that the last deployment succeeds only if its own result serves (6)."""
        response, contents = self.awaited
        is_replaced = any(self.model.contents[name] != one for name, one in contents.items())
        query = WaitQuery("shop", response.services, response.revision, kind=WriteKind.DEPLOYMENT)
        outcome = (await wait_for_result(self.client, replace(query, timeout_s=0.0))).outcome
        assert (outcome is WaitOutcome.REPLACED) == is_replaced
        if contents.items() - self.model.running.items():
            assert outcome is not WaitOutcome.CONVERGED
        elif is_settled and not is_replaced:
            assert outcome is WaitOutcome.CONVERGED

    async def check_history(self):
        """Compare `dray history` with the model's releases, and with what the containers run."""
        newest, *earlier = (await self.client.list_releases("shop")).releases
        good = [one for one in self.model.releases if one.has_served and not one.is_reverted]
        served = {one.number for one in earlier if one.state is ReleaseState.SERVED}
        assert served == {one.number for one in good}
        assert (newest.state is ReleaseState.SERVING) == (self.model.contents == self.model.running)
        for name in SERVICES:
            revisions = (await self.client.list_revisions("shop", name)).revisions
            history = json.loads(json.dumps(HistoryView(revisions, 0.0).to_json()))
            for container in self.list_containers(name):
                (shown,) = (row for row in history if row["revision"] == container.revision)
                (record,) = (one for one in revisions if one.revision == container.revision)
                if self.tags[name] == PULLED:
                    assert shown["image_digest"] == digest_of(f"manifest {container.content.image}")
                assert shown["files"] == await self.hash_files(record, container.content.files)

    async def hash_files(self, record, files):
        """Return the digests of a container's files; that of a private file has a salt."""
        container, digests = record.spec.task.container, {}
        keys = {mount.target: mount.source for mount in (*container.configs, *container.secrets)}
        for name, content in files:
            (ref,) = (ref for ref in record.files if ref.key == keys[f"/etc/{name}"])
            salt = (await self.cluster.read_content(ref)).salt
            digests[f"/etc/{name}"] = f"sha256:{hashlib.sha256(salt + content).hexdigest()}"
        return digests

    # --- deployments ---

    async def sit_down(self, up):
        """Switch to the computer of a deployment, and check out its files."""
        world, services = self.world, {}
        world.laptop, world.checkout = self.engines[up.computer], up.build
        for name, tag in self.tags.items():
            services[name] = {
                "image": tag,
                "volumes": [f"./{file}:/etc/{file}:ro" for file in MOUNTED[name]],
                "secrets": ["pw"],
                "deploy": {"replicas": REPLICAS, "update_config": {"order": self.order}},
            }
        services["web"] |= {"build": "."} if self.tags["web"] == BUILT else {}
        project = {"name": "shop", "services": services, "secrets": {"pw": {"file": "./pw"}}}
        files = {**up.files, "pw": self.password, world.file.name: json.dumps(project).encode()}
        await asyncio.to_thread(write_files, world.file.parent, files)

    def choose_up(self, name, *, may_build=True):
        """Edit a file or none, and return a deployment of one service or both."""
        rng = self.rng
        if rng.random() < 0.6:
            self.checkout[rng.choice(MOUNTED[name])] = self.make_word().encode()
        names = rng.choice([SERVICES, SERVICES, (name,)])
        builds = may_build and "web" in names and self.tags["web"] == BUILT and rng.random() < 0.3
        return Up(names, rng.choice(COMPUTERS), dict(self.checkout), self.make_word() * builds)

    async def call_up(self, up):
        """Run a deployment up to its write."""
        print("   ", up)
        await self.sit_down(up)
        if up.build:
            self.model.build(up.computer, up.build)
        build = bool(up.build) or None
        return await self.client.up(services=up.names, build=build, wait=False)

    def expect(self, up, response):
        """Tell the model that a deployment is stored."""
        model = self.model
        if up.build:
            model.pull(BUILT, up.build)
        for tag, places in ((BUILT, [up.computer]), (ON_NODES, self.world.nodes)):
            if tag in self.tags.values():
                model.use_builds(tag, up.names, places)
        files = {name: tuple((key, up.files[key]) for key in MOUNTED[name]) for name in up.names}
        configs = {key: up.files[key] for name in up.names for key in MOUNTED[name] if key != "key"}
        model.deploy(files, configs)
        model.replicas |= dict.fromkeys(up.names, REPLICAS)
        self.awaited = response, {name: model.contents[name] for name in up.names}
        self.check_store()

    async def deploy(self, up):
        """Deploy, wait, and check that no container is replaced without a reason."""
        is_scaled = any(self.model.replicas.get(name, 0) > REPLICAS for name in up.names)
        self.expect(up, await self.call_up(up))
        replaced = await self.settle()
        assert is_scaled or not replaced
        await self.check_outcome(is_settled=True)

    @contextlib.asynccontextmanager
    async def hold(self, up):
        """Yield a deployment that the manager has planned but not written, and its gate."""
        events = {name: asyncio.Event() for name in ("reached", "opened", "left")}
        self.gate = gate = SimpleNamespace(**events)
        async with asyncio.TaskGroup() as group:
            task = group.create_task(self.call_up(up))
            await asyncio.wait_for(gate.reached.wait(), DEADLINE_S)
            yield task, gate

    async def begin(self):
        """Deploy the project for the first time."""
        self.world.publish(PULLED, "first")
        self.world.build(self.world.nodes[1], ON_NODES, "first")
        build = "first" * (self.tags["web"] == BUILT)
        await self.deploy(Up(SERVICES, COMPUTERS[0], dict(self.checkout), build))

    async def do_up(self, name):
        """Deploy the checkout."""
        await self.deploy(self.choose_up(name))

    async def do_undo_edits(self, name):
        """Restore the files that a service runs with, and deploy it."""
        self.checkout |= dict(self.model.running[name].files)
        await self.deploy(Up((name,), self.rng.choice(COMPUTERS), dict(self.checkout)))

    async def do_failing_up(self, name):
        """Deploy a bad file, so that the services which mount it are rolled back."""
        up, bad = self.choose_up(name), self.make_word("bad").encode()
        await self.deploy(replace(up, files=up.files | {self.rng.choice(MOUNTED[name]): bad}))

    async def do_slow_up(self, name):
        """Let another command come between the plan of a deployment and its write (5)."""
        up = self.choose_up(name)
        async with self.hold(up) as (task, gate):
            await self.step(self.rng.choice(OVERLAPPING_STEPS))
            await self.sit_down(up)
            gate.opened.set()
        self.expect(up, task.result())
        await self.settle()
        await self.check_outcome(is_settled=True)

    async def do_killed_up(self, name):
        """Kill a client before its write. One that leaves after it is any other `up`."""
        before = self.snapshot
        async with self.hold(self.choose_up(name)) as (task, gate):
            task.cancel()
            await asyncio.wait_for(gate.left.wait(), DEADLINE_S)
        assert self.snapshot.revision == before.revision

    async def do_overtaken_up(self, name):
        """Let another command come between the write of a deployment and its outcome."""
        up = self.choose_up(name)
        self.expect(up, await self.call_up(up))
        awaited, step = self.awaited, self.rng.choice(OVERLAPPING_STEPS)
        await self.step(step)
        self.awaited = awaited
        await self.check_outcome(is_settled=False)
        await self.settle()
        await self.check_outcome(is_settled=True)

    # --- images ---

    async def do_new_image(self, name, computer=None):
        """Publish, pull or build an image; that alone changes no container."""
        world, word, tag = self.world, self.make_word(), self.tags[name]
        if tag == PULLED:
            world.publish(PULLED, word)
            if computer or self.rng.random() < 0.7:
                await self.sit_down(Up((), COMPUTERS[0], self.checkout))
                assert await world.run("pull", name) == 0, world.err
                self.model.pull(PULLED, word)
            return
        places = world.nodes if tag == ON_NODES else self.engines
        place = computer if computer in places else self.rng.choice(list(places))
        world.build(places[place], tag, word)
        self.model.build(place, word)
        for engine in world.nodes.values():
            engine.prune()

    async def do_release_image(self, name):
        """Make an image, and deploy it."""
        up = self.choose_up(name, may_build=False)
        await self.do_new_image(name, up.computer)
        await self.deploy(up)

    # --- reverts ---

    async def do_revert_project(self, _):
        """Revert to the last release that served, twice, or else to a good one by number (7)."""
        model = self.model
        good = [r for r in model.releases if not any(c.is_broken for c in r.contents.values())]
        target = model.choose_revert_release()
        if target is None or self.rng.random() < 0.25:
            target = self.rng.choice(good)
            await self.client.revert_project("shop", to_release=target.number)
        else:
            assert (await self.client.revert_project("shop")).to_release == target.number
            await self.check_repetition(self.client.revert_project("shop"))
        model.revert_project(target)

    async def do_revert_service(self, name):
        """Revert a service to the last revision that served, twice, or to a good one by number."""
        origins = self.origins[name]
        kept = [one.revision for one in (await self.client.list_revisions("shop", name)).revisions]
        good = [n for n in kept if n in origins and not origins[n].contents[name].is_broken]
        number = self.rng.choice([None, self.rng.choice(good)])
        try:
            reply = await self.client.revert_service("shop", name, number)
        except FailedPrecondition:
            if number is None:  # no other content has served
                return
            raise
        assert reply.to_revision in good
        if number is None:
            await self.check_repetition(self.client.revert_service("shop", name))
        self.model.revert_services({name: origins[reply.to_revision]})

    async def check_repetition(self, revert):
        """Check that a revert which follows another changes nothing."""
        before = self.snapshot
        await revert
        after = self.snapshot
        assert (after.services, after.releases) == (before.services, before.releases)
        assert after.tag_pins == before.tag_pins

    # --- other commands, and failures ---

    async def do_scale(self, name):
        """Change a number of replicas, which is no part of a release."""
        self.model.replicas[name] = self.rng.randint(1, 3)
        await self.client.scale_services("shop", {name: self.model.replicas[name]})

    async def do_restart(self, name):
        """Restart a service's containers."""
        await self.client.restart_services("shop", [name])
        self.expect_restart([name])

    def expect_restart(self, names):
        """Tell the model of a restart. After a rollback, that is a return to what runs."""
        revisions = {name: self.list_containers(name)[0].revision for name in names}
        self.model.revert_services(
            {
                name: self.origins[name][revisions[name]]
                for name in names
                if self.model.contents[name].is_broken
            }
        )

    async def do_stop_and_start(self, name):
        """Stop a service, and start it again."""
        await self.client.scale_services("shop", {name: 0}, is_stop=True)
        self.check_store()
        await self.cluster.settle()
        await self.client.scale_services("shop", {name: self.model.replicas[name]})

    async def do_set_secret(self, _):
        """Give the declared secret a new value."""
        self.password = self.make_word().encode()
        await self.client.set_secret("shop", "pw", self.password)
        self.expect_restart(SERVICES)

    async def do_down(self, _):
        """Remove the project, and deploy it again."""
        await self.client.remove_project("shop")
        await self.cluster.settle()
        assert not self.cluster.containers
        response, _ = self.awaited
        query = WaitQuery("shop", response.services, response.revision, timeout_s=0.0)
        assert (await wait_for_result(self.client, query)).outcome is WaitOutcome.REMOVED
        self.model.remove()
        self.stored, self.origins = {}, {name: {} for name in SERVICES}
        await self.deploy(Up(SERVICES, self.rng.choice(COMPUTERS), dict(self.checkout)))

    async def do_crash(self, name):
        """Let a container exit, so that its node starts it again."""
        containers = self.cluster.containers
        del containers[
            self.rng.choice(sorted(k for k in containers if containers[k].service == name))
        ]

    async def do_failover(self, name):
        """Lose a node of a service until its tasks run elsewhere."""
        self.cluster.down_node = self.rng.choice([one.node for one in self.list_containers(name)])
        await self.settle()
        self.cluster.down_node = None


def list_seeds():
    """Return the seeds: each layout on both image stores. The main suite runs the first half."""
    return [pytest.param(seed, marks=[pytest.mark.slow] * (seed >= 4)) for seed in range(8)]


@pytest.mark.parametrize("seed", list_seeds())
async def test_releases_keep_their_invariants(seed, tmp_path, monkeypatch):
    """Commands overlap, clients are killed, nodes fail, and two computers build."""
    rng, layout = random.Random(seed), LAYOUTS[seed % len(LAYOUTS)]
    has_containerd = (seed + seed // len(LAYOUTS)) % 2 == 1
    async with (
        open_world(tmp_path, monkeypatch, nodes=3, has_containerd=has_containerd) as world,
        ComposeClient([world.made.first.address], limits=world.made.limits) as client,
    ):
        site = Site(world, client, rng, layout, monkeypatch)
        await site.begin()
        for step in rng.choices(list(STEP_WEIGHTS), list(STEP_WEIGHTS.values()), k=STEPS):
            await site.step(step)
            await site.settle()
            await site.check_history()
