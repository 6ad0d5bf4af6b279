"""Keeps volumes protected from `docker volume prune`, until the leader releases them.

The node reports the cluster's volumes, and the external ones that its tasks have had. The leader
responds with those that no service has. Both are stored, so neither a restart nor the lack of a
leader changes anything. A released volume is protected again once a task uses it. If a user removes
it before that, the node reports it, and starts no task on it until the leader has forgotten it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from pathlib import Path
from typing import Final

from dray.cluster.node_messages import KeptVolumeReport, NodeVolume
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.model import ProjectParts
from dray.names import ClusterId
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_CLUSTER,
    LABEL_VOLUME_KEY,
    LABEL_VOLUME_PROJECT,
    VolumePlan,
    is_foreign,
)
from dray.node.runtime.interface import RefusalKind, Refused, Runtime
from dray.node.system.signals import ChangeSignal, wait_at_most
from dray.node.volumes.adoption import VolumeAdopter
from dray.node.volumes.user_removals import UserRemovals
from dray.utils.atomic_files import write_file

CHECK_INTERVAL_S: Final = 15.0  # `docker container prune` lifts the protection until then
REMOVAL_TIMEOUT_S: Final = 10.0  # for the containers of ended tasks; `dray down` waits that long
_POLL_INTERVAL_S: Final = 0.1
_FILE_NAME: Final = "kept-volumes.json"


class VolumeKeeping:
    """Which volumes of this node are protected; `run` has the engine follow."""

    def __init__(
        self, runtime: Runtime, directory: Path, volumes_changed: ChangeSignal, log: Logger
    ) -> None:
        """Start without knowing any volume; the state is stored in `directory`."""
        self.adopter = VolumeAdopter(runtime, log)
        self._runtime = runtime
        self._removals = UserRemovals(runtime, directory)
        self._path = directory / _FILE_NAME
        self._volumes_changed = volumes_changed
        self._log = log
        self._external: frozenset[str] = frozenset()
        self._released: frozenset[str] = frozenset()
        self._order: frozenset[str] | None = None  # the leader's, until it is applied
        self._used: set[str] = set()  # by new containers, since the last pass
        self._adoptable: set[tuple[str, str]] = set()
        self._stored: dict[str, object] = {}
        self._report: KeptVolumeReport | None = None
        self._report_changed = ChangeSignal()

    def release(self, names: Iterable[str]) -> None:
        """Release these volumes, and protect all others."""
        self._order = frozenset(names)
        self._volumes_changed.notify()

    def mark_used(self, names: Collection[str]) -> None:
        """Protect volumes that a task is about to mount."""
        self._used.update(names)
        self.adopter.mark_used(names)
        self._volumes_changed.notify()

    def note_assignment(self, projects: Iterable[ProjectParts]) -> None:
        """Have volumes adopted at once that running tasks use already, as after an upgrade."""
        adoptable = {
            (parts.project, name) for parts in projects for name in parts.adoptable_volumes
        }
        if adoptable - self._adoptable:
            self._volumes_changed.notify()
        self._adoptable = adoptable

    async def check_use(
        self, parts: ProjectParts, plan: VolumePlan, cluster_id: ClusterId, *, is_restart: bool
    ) -> Refused | None:
        """Return why a task cannot have its volumes now; None: it can."""
        names = {*plan.required_names, *(request.name for request in plan.to_create)}
        if not is_restart and (foreign := await self._refuse_foreign(parts, names, cluster_id)):
            return foreign
        return await self._refuse_removed(parts, names, plan.required_names, cluster_id)

    @contextlib.asynccontextmanager
    async def while_removing(self, name: str) -> AsyncIterator[None]:
        """Keep a volume that dray removes in the block from counting as removed by a user."""
        async with self._removals.removing(name):
            yield
        self._volumes_changed.notify()  # one that has stayed is watched again

    async def _refuse_removed(
        self, parts: ProjectParts, names: set[str], required: Collection[str], cluster_id: ClusterId
    ) -> Refused | None:
        """Let a task wait for the leader: if it failed, a replica would take the volume's place."""
        removals = self._removals
        names = names - {spec.name for spec in parts.volumes if spec.external}
        if await removals.is_watching(names):
            await removals.update(cluster_id, self._released)
        for volume in (*removals.removed, *removals.replaced):
            if volume.project == parts.project and volume.name in names.intersection(required):
                self._volumes_changed.notify()
                text = f"waits for the cluster to forget the removed volume {volume.name}"
                return Refused(RefusalKind.OTHER, text, retryable=True)
        await removals.stop_watching(names)
        return None

    async def _refuse_foreign(
        self, parts: ProjectParts, mounted: Collection[str], cluster_id: ClusterId
    ) -> Refused | None:
        """Refuse a tenant's volume from outside the cluster, unless a task has used it before."""
        named = {spec.name for spec in parts.volumes if spec.key in parts.tenant_volumes}
        for name in sorted(named.intersection(mounted) - self._external - self._used):
            volume = await self._runtime.find_volume(name)
            if volume is not None and is_foreign(volume, parts.project, cluster_id):
                text = f"the name {name} is not available to a tenant: give the volume another one"
                return Refused(RefusalKind.NAME_TAKEN, text)
        return None

    async def send_reports(self, send: Callable[[KeptVolumeReport], Awaitable[None]]) -> None:
        """Send the report, and again after each change or order, until cancelled."""
        number = 0
        while True:
            number = await self._report_changed.wait(number)
            assert self._report is not None
            await send(self._report)

    async def run(self, cluster_id: ClusterId) -> None:
        """Apply changes, and replace keepers that were pruned, until cancelled."""
        await self._load(cluster_id)
        problem, applied = "", None
        while True:
            if await self._removals.has_changed():
                self._volumes_changed.notify()
            number = self._volumes_changed.version
            failure = ""
            try:
                if applied != number:
                    await self._apply_changes(cluster_id)
                    applied = number
            except (DrayError, OSError) as error:
                failure = str(error)
            try:
                await self._runtime.keep_unused_volumes(cluster_id, self._external)
            except DrayError as error:
                failure = error.message
            if failure and failure != problem:
                self._log.warning("protection of volumes is out of date", error=failure)
            problem = failure
            await wait_at_most(self._volumes_changed.wait(number), CHECK_INTERVAL_S)

    async def _apply_changes(self, cluster_id: ClusterId) -> None:
        order, self._order = self._order, None
        used, self._used = self._used, set()
        self._released = (self._released if order is None else order) - used
        self._external |= used
        failure = None
        try:  # first: without its keeper, a volume can go at any time
            await self._removals.update(cluster_id, self._released)
        except DrayError as error:  # retried; without evidence nothing is forgotten
            failure = error
        try:
            await self._runtime.release_volumes(cluster_id, self._released)
        except DrayError as error:  # retried; `dray down` does not wait for that
            failure = error
        mounted = await self._wait_for_removals(cluster_id)
        report = await self._build_report(cluster_id, mounted)
        if order is not None or report != self._report:
            self._report = report
            self._report_changed.notify()
        await self._store(cluster_id)
        if failure is not None:
            raise failure

    async def _wait_for_removals(self, cluster_id: ClusterId) -> frozenset[str]:
        """Wait until no task has a newly released volume; return the volumes that tasks have."""
        new = self._released & {volume.name for volume in self._report.kept} if self._report else ()
        mounted = await self._runtime.list_task_volumes(cluster_id)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REMOVAL_TIMEOUT_S):
                while not mounted.isdisjoint(new) and not self._used.intersection(new):
                    await asyncio.sleep(_POLL_INTERVAL_S)
                    mounted = await self._runtime.list_task_volumes(cluster_id)
        return mounted

    async def _build_report(
        self, cluster_id: ClusterId, mounted: frozenset[str]
    ) -> KeptVolumeReport:
        """Return the report, and forget the volumes that no longer exist."""
        volumes = {}
        for volume in await self._runtime.list_volumes((LABEL_VOLUME_CLUSTER, cluster_id)):
            labels = dict(volume.labels)
            volumes[volume.name] = NodeVolume(
                labels.get(LABEL_VOLUME_PROJECT, ""), labels.get(LABEL_VOLUME_KEY, ""), volume.name
            )
        unused = self._external - mounted - volumes.keys()
        existing = [name for name in unused if await self._runtime.volume_exists(name)]
        self._external = mounted.union(existing).difference(volumes)
        volumes |= {name: NodeVolume("", "", name) for name in self._external}
        if not self._released <= volumes.keys():  # a new volume of that name starts protected
            self._released = self._released.intersection(volumes)
            await self._runtime.release_volumes(cluster_id, self._released)
        return KeptVolumeReport(
            tuple(volumes[name] for name in sorted(volumes.keys() - self._released)),
            tuple(volumes[name] for name in sorted(self._released)),
            self._removals.removed,
            self._removals.replaced,
        )

    async def _load(self, cluster_id: ClusterId) -> None:
        """Read the stored state; without one, all of the cluster's volumes are protected."""
        # Without the state, all volumes are protected.
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            stored = json.loads(await asyncio.to_thread(self._path.read_bytes))
            if stored["cluster"] == cluster_id:
                self._external = frozenset(stored["external"])
                self._released = frozenset(stored["released"])
                self._stored = stored

    async def _store(self, cluster_id: ClusterId) -> None:
        external, released = sorted(self._external), sorted(self._released)
        state: dict[str, object] = {
            "cluster": cluster_id,
            "external": external,
            "released": released,
        }
        if state != self._stored and (self._stored or external or released):
            await asyncio.to_thread(write_file, self._path, json.dumps(state).encode())
            self._stored = state
