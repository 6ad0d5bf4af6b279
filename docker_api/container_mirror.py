"""Keeps a copy of the containers of all nodes, as one caller may see them.

Requests are served from the copy, so a proxy keeps its routes while the cluster has no leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from dray.client import Client
from dray.clock import Clock
from dray.docker_api.cluster import CachedCluster
from dray.docker_api.core.discovery.records import (
    TaskContainers,
    TaskDefinition,
    build_containers,
    decode_containers,
    encode_containers,
)
from dray.errors import DrayError, ErrorCode
from dray.model import NetworkMode
from dray.utils.atomic_files import write_file
from dray.utils.timeouts import cancel_and_wait
from dray.views import ImageConfig, Task, WatchKind

_POLL_INTERVAL_S: Final = 5.0  # a watch is silent for a while when its scheduler is lost
_RETRY_INTERVAL_S: Final = 1.0
_PAUSE_MIN_S: Final = 0.1
_FIRST_REFRESH_TIMEOUT_S: Final = 5.0
_IDLE_TIMEOUT_S: Final = 60.0
_IMAGE_RETRY_INTERVAL_S: Final = 10.0
_IMAGES_TIMEOUT_S: Final = 2.0  # per refresh; the next one continues
_CONCURRENT_FETCHES_MAX: Final = 16
_FILES_MAX: Final = 16  # the least recently written ones are deleted


class ContainerMirror:
    """Follows the cluster's tasks for as long as its caller reads them."""

    def __init__(self, cluster: CachedCluster, clock: Clock, path: Path | None) -> None:
        """Keep the copy at `path` too, for a restart while there is no leader."""
        self._cluster = cluster
        self._clock = clock
        self._path = path
        self._containers: TaskContainers | None = None
        self._definitions: dict[str, TaskDefinition] = {}
        self._images: dict[str, ImageConfig] = {}
        self._image_retries_at_s: dict[str, float] = {}
        self._follower: asyncio.Task[None] | None = None
        self._last_read_s = self._started_s = -math.inf
        self._refreshed = asyncio.Event()
        self._changed = asyncio.Event()

    async def read(self) -> TaskContainers | None:
        """Return the last known containers; None: no leader has ever responded."""
        now_s = self._last_read_s = self._clock.monotonic_s()
        if self._follower is None or self._follower.done():
            self._refreshed.clear()
            self._started_s = now_s
            self._follower = asyncio.create_task(self._follow(), name="container mirror")
        await _wait(self._refreshed, self._started_s + _FIRST_REFRESH_TIMEOUT_S - now_s)
        return self._containers

    async def wait_for_change(self, known: TaskContainers | None) -> TaskContainers | None:
        """Return the containers as soon as they are no longer those that were read."""
        while await self.read() is known:
            await _wait(self._changed, _POLL_INTERVAL_S)
        return self._containers

    async def close(self) -> None:
        """Stop following."""
        if self._follower is not None:
            await cancel_and_wait(self._follower)

    async def _follow(self) -> None:
        if self._containers is None and self._path is not None:
            with contextlib.suppress(OSError):  # only a cache; the cluster is asked next
                self._containers = decode_containers(await asyncio.to_thread(self._path.read_bytes))
        is_outdated = asyncio.Event()
        watcher = asyncio.create_task(self._watch(is_outdated), name="container watch")
        try:
            while (started_s := self._clock.monotonic_s()) < self._last_read_s + _IDLE_TIMEOUT_S:
                is_outdated.clear()
                is_current = await self._refresh()
                self._refreshed.set()
                elapsed_s = self._clock.monotonic_s() - started_s
                await self._clock.sleep(min(max(elapsed_s, _PAUSE_MIN_S), _RETRY_INTERVAL_S))
                await _wait(is_outdated, _POLL_INTERVAL_S if is_current else _RETRY_INTERVAL_S)
        finally:
            await cancel_and_wait(watcher)

    async def _watch(self, is_outdated: asyncio.Event) -> None:
        while True:
            with contextlib.suppress(DrayError):  # reconnects below
                async with (
                    self._cluster.client() as client,
                    contextlib.aclosing(client.watch([WatchKind.TASK])) as responses,
                ):
                    async for response in responses:
                        if response.changes:
                            is_outdated.set()
            is_outdated.set()  # the caller may have lost rights
            await self._clock.sleep(_RETRY_INTERVAL_S)

    async def _refresh(self) -> bool:
        """Update the copy; return whether a leader has responded."""
        try:
            async with self._cluster.client() as client:
                listed = await client.list_tasks(with_ended=True)
                tasks = [task for task in listed.tasks if task.task_id is not None]
                if not listed.header.is_observed and self._containers is None:
                    return False
                await self._fetch_definitions(client, tasks)
                await self._fetch_images(client, tasks)
        except DrayError as error:
            if error.code is ErrorCode.PERMISSION_DENIED and self._containers:
                await self._publish({})
            return False
        known = self._containers or {}
        if listed.header.is_observed:
            await self._publish(build_containers(tasks, self._definitions, self._images, known))
        else:  # it still shows which tasks exist, and which ones the caller may see
            await self._publish({key: known[key] for key in known if key in self._definitions})
        return listed.header.is_observed

    async def _publish(self, containers: TaskContainers) -> None:
        if containers != self._containers:
            self._containers = containers
            self._changed.set()
            self._changed = asyncio.Event()
            if self._path is not None:
                await asyncio.to_thread(_save, self._path, containers)

    async def _fetch_definitions(self, client: Client, tasks: Sequence[Task]) -> None:
        ids = {str(task.task_id) for task in tasks}
        self._definitions = {key: self._definitions[key] for key in ids & self._definitions.keys()}
        new_tasks = [task for task in tasks if task.task_id not in self._definitions]
        if not new_tasks:
            return
        get_resources = await self._cluster.fetch_project_names(client)
        records = (service.record for service in (await client.list_services()).services)
        newest = {(record.project, record.spec.name): record for record in records}
        addresses: dict[str | None, str] = {}
        for task in new_tasks:
            if (record := newest.get((task.slot.project, task.slot.service))) is None:
                continue  # its service was removed
            record = await self._cluster.get_service_revision(client, record, task.service_revision)
            address = ""
            if record.spec.task.network_mode is NetworkMode.HOST:
                addresses = addresses or {
                    node.record.node_id: node.info.advertise_address
                    for node in (await client.list_nodes()).nodes
                    if node.info
                }
                if not (address := addresses.get(task.node_id, "")):
                    continue
            resources = get_resources(record.project)
            self._definitions[str(task.task_id)] = TaskDefinition(record.spec, resources, address)

    async def _fetch_images(self, client: Client, tasks: Sequence[Task]) -> None:
        """Ask one node for each unknown image; after a failure, another of its tasks is tried."""
        used = {task.observed.image_digest for task in tasks if task.observed}
        used |= {container.image_id for container in (self._containers or {}).values()}
        self._images = {key: self._images[key] for key in used & self._images.keys()}
        now_s = self._clock.monotonic_s()
        retries = {key: at_s for key, at_s in self._image_retries_at_s.items() if at_s > now_s}
        self._image_retries_at_s = retries
        sources = {
            task.observed.image_digest: task
            for task in tasks
            if task.observed and not task.is_unheard and task.task_id not in retries
        }
        semaphore = asyncio.Semaphore(_CONCURRENT_FETCHES_MAX)

        async def fetch(image_id: str, task: Task) -> None:
            assert task.task_id is not None
            async with semaphore:
                retries[task.task_id] = now_s + _IMAGE_RETRY_INTERVAL_S
                with contextlib.suppress(DrayError):  # retried after the interval
                    response = await client.get_task(task.task_id, with_image_config=True)
                    if response.image_config is not None:
                        self._images[image_id] = response.image_config

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_IMAGES_TIMEOUT_S), asyncio.TaskGroup() as group:
                for image_id in sources.keys() - self._images.keys() - {""}:
                    group.create_task(fetch(image_id, sources[image_id]))


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


def _save(path: Path, containers: TaskContainers) -> None:
    """Write the copy, if the disk allows. Blocks."""
    with contextlib.suppress(OSError, DrayError):  # only a cache for outages of the managers
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_file(path, encode_containers(containers))
        files = sorted(path.parent.glob(f"*{path.suffix}"), key=lambda file: file.stat().st_mtime)
        for file in files[:-_FILES_MAX]:
            file.unlink()
