"""Plays a node that runs the project shop under Compose."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

from dray.client import Write
from dray.model import (
    Health,
    Mount,
    MountKind,
)
from dray.scheduler.features.takeovers import loop
from dray.scheduler.planning.reconcile import CreateTask, reconcile
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import takeover_key
from dray.scheduler.store.interface import Put
from dray.views import (
    ChangedFiles,
    ComposeContainer,
    ComposeReport,
    ComposeSetup,
    DataEntry,
    DataInventory,
    DataWriter,
    DirectoryReport,
    StorageAnswer,
    TakeoverPhase,
)
from tests.contract.client.rig import DEADLINE_S, FakeRelay, running
from tests.contract.sync.rig import FENCE, run_in_background
from tests.support.builders import CountingIds, a_slot, a_task, node_id
from tests.unit.dray.compose.loading import load_project

TARGET = "/var/lib/postgresql/data"
FILE = f"""
services:
  db: {{image: postgres, volumes: ["data:{TARGET}"], healthcheck: {{test: [CMD, "true"]}}}}
  web: {{image: web, restart: always, depends_on: {{db: {{condition: service_healthy}}}}}}
volumes: {{data: {{}}}}
"""
DB, WEB = a_task(1, a_slot(1, "db")), a_task(2, a_slot(1, "web"))


def a_container(service, image, *mounts, **changes):
    """Return a container that serves."""
    setup = ComposeSetup(image, f"sha256:{'a' * 64}", mounts=mounts, changed_files=ChangedFiles())
    container = ComposeContainer(service, f"shop-{service}-1", service, 1, True, True, setup=setup)
    return replace(container, **{"restart_policy": "always", **changes})


class Rig:
    """Two nodes, of which n2 runs the project under Compose."""

    def __init__(self, made, client):
        self.made, self.client, self.term = made, client, AsyncExitStack()
        self.actions, self.errors = [], {}
        self.storage, self.removed_images = StorageAnswer(), []
        data = Mount(MountKind.VOLUME, "shop_data", TARGET)
        self.containers = (
            a_container("db", "postgres", data, listening_ports=(5432,)),
            a_container("web", "web"),
        )
        writer = DataWriter("shop-db-1", "shop", "db", TARGET, True, ".")
        entry = DataEntry("shop_data", True, "PostgreSQL")
        relays = made.first.relays
        relays.inventories[node_id(1)] = [DataInventory((entry,))]  # an old copy
        relays.inventories[node_id(2)] = [DataInventory((replace(entry, writers=(writer,)),))]
        self._open, relays.open = relays.open, self.open

    @asynccontextmanager
    async def open(self, node, request):
        """Play the node's part."""
        if request.directory is not None:
            yield FakeRelay([DirectoryReport()], request)
            return
        if request.storage is not None:
            yield FakeRelay([self.storage], request)
            return
        if request.remove_storage is not None:
            self.removed_images += request.remove_storage.images
            yield FakeRelay([], request)
            return
        if (command := request.compose) is None:
            async with self._open(node, request) as relay:
                yield relay
            return
        self.actions.append(command.action)
        script = self.errors.get(command.action) or [ComposeReport(containers=self.containers)]
        yield FakeRelay(script, request)

    @property
    def snapshot(self):
        """The store."""
        return self.made.first.mirror.snapshot

    async def start(self, text=FILE, write=None, **options):
        """Begin a takeover."""
        project = await asyncio.to_thread(load_project, text)
        return await self.client.start_takeover(project, "n2", write or Write(), **options)

    async def change(self, **changes):
        """Change the stored takeover."""
        takeover = replace(self.snapshot.takeovers["shop"], **changes)
        await self.made.write(Put(takeover_key("shop"), encode(takeover)))

    async def begin_term(self):
        """End the loop, and start one that knows only what is stored."""
        await self.term.aclose()
        running_loop = loop.TakeoverLoop(self.made.first.app, FENCE).run()
        await self.term.enter_async_context(run_in_background(running_loop))

    async def wait(self, phase, has_problem=False):
        """Return the takeover once it is in a phase; the planner keeps up meanwhile."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                snapshot = self.snapshot
                self.made.lead(planned_revision=snapshot.revision)
                takeover = snapshot.takeovers["shop"]
                if (takeover.phase, bool(takeover.problem)) == (phase, has_problem):
                    return takeover
                await self.made.first.mirror.wait_changed(snapshot.revision)

    def plan_starts(self):
        """Return the nodes on which the planner would start tasks, by service."""
        plan = reconcile(self.snapshot, self.made.observed, 0.0, CountingIds())
        return {a.slot.service: a.pinned_to for a in plan.actions if isinstance(a, CreateTask)}

    async def run_tasks(self, *reports):
        """Assign the tasks of some reports."""
        await self.made.assign({2: [DB, WEB][: len(reports)]})
        self.made.report(*reports)
        self.made.lead()

    async def take_over(self):
        """Run a whole takeover."""
        await self.start()
        await self.begin_term()
        await self.wait(TakeoverPhase.STARTING)
        await self.run_tasks(running(DB, health=Health.HEALTHY), running(WEB))
        await self.wait(TakeoverPhase.DONE)
