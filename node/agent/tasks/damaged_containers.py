"""Leaves the containers that the engine cannot describe or start in place, and names them.

Such a container may have files that exist nowhere else, so dray never removes it by itself. Once it
is known not to run, it is *abandoned*: its task gets a new container, and nothing asks the engine
about it again. The verdict is stored, so that no later daemon takes it for a leftover.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.cluster.node_messages import DamagedObject
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DrayError, Unavailable
from dray.names import ClusterId
from dray.node.agent.core.container_request import format_attempt_container_name
from dray.node.agent.core.task import TaskState
from dray.node.runtime.failures import EngineObject
from dray.node.runtime.interface import Container, Runtime
from dray.node.system.files import read_file
from dray.node.system.signals import ChangeSignal
from dray.utils.atomic_files import write_file

CHECK_INTERVAL_S: Final = 3.0
CHECK_TIMEOUT_S: Final = 6.0  # by then the runtime has recorded that a response is overdue
REPORTED_OBJECTS_MAX: Final = 100
FILE_NAME: Final = "abandoned-containers.json"


@dataclass(frozen=True, slots=True)
class _Abandoned:
    """What is stored of an abandoned container; `volumes` are the sources of its mounts."""

    name: str
    cause: str
    project: str
    service: str
    volumes: list[str]


def _describe(container: Container, cause: str) -> _Abandoned:
    assert container.identity is not None, container
    slot, volumes = container.identity.slot, [source for _, source in container.mount_sources]
    return _Abandoned(container.name, cause, slot.project, slot.service, volumes)


class DamagedContainers:
    """The node's abandoned containers, and the objects for which its engine keeps failing.

    Attributes:
        reported: Both, for the leader.
        changed: Sent when `reported` changes.
        is_list_lost: Call `replace_lost_list` before any container is removed.
    """

    def __init__(self, runtime: Runtime, directory: Path, clock: Clock, log: Logger) -> None:
        """Call `load` first."""
        self._runtime = runtime
        self._path = directory / FILE_NAME
        self._clock = clock
        self._log = log
        self._abandoned: dict[str, _Abandoned] = {}
        self._write_lock = asyncio.Lock()
        self.reported: tuple[DamagedObject, ...] = ()
        self.changed = ChangeSignal()
        self.is_list_lost = False

    @property
    def abandoned_ids(self) -> frozenset[str]:
        """The ids of the abandoned containers."""
        return frozenset(self._abandoned)

    def find_cause(self, reference: str) -> str:
        """Return why the container with an id or a name was abandoned; empty: it was not."""
        entries = self._abandoned.items()
        return next((item.cause for key, item in entries if reference in (key, item.name)), "")

    async def load(self) -> None:
        """Read the stored verdicts; if that fails, `is_list_lost` stays set."""
        self.is_list_lost = True
        errors = (DrayError, ValueError, TypeError, AttributeError)
        with log_failure(self._log, "list of abandoned containers unreadable", *errors):
            data = await asyncio.to_thread(read_file, self._path)
            stored = json.loads(data or b"{}")
            self._abandoned = {key: _Abandoned(**fields) for key, fields in stored.items()}
            self.is_list_lost = False

    async def replace_lost_list(self, leftovers: Iterable[Container]) -> None:
        """Abandon the stopped containers of no task: any of them may have been on the list."""
        cause = "it may have been given up earlier, but the node's list of those is unreadable"
        self._abandoned |= {item.container_id: _describe(item, cause) for item in leftovers}
        with log_failure(self._log, "list of abandoned containers not stored", DrayError):
            await self._update({})  # otherwise the next daemon finds it unreadable too
        self.is_list_lost = False

    async def abandon(self, container: Container, cause: str) -> None:
        """Give up a task's container for good.

        Raises:
            DrayError: It may still run, or the verdict cannot be stored.
        """
        if container.is_alive:
            raise Unavailable(f"waits until container {container.name} has ended: {cause}")
        await self._update({container.container_id: _describe(container, cause)})
        self._log.warning("container abandoned", container=container.name, reason=cause)

    def list_users(self, volume: str) -> list[str]:
        """Return the ids of the abandoned containers that keep a volume from being removed."""
        return [key for key, entry in self._abandoned.items() if volume in entry.volumes]

    async def _update(self, added: dict[str, _Abandoned], removed: Iterable[str] = ()) -> None:
        async with self._write_lock:
            entries = {k: v for k, v in self._abandoned.items() if k not in removed} | added
            data = json.dumps({key: asdict(entry) for key, entry in entries.items()}).encode()
            await asyncio.to_thread(write_file, self._path, data)
            self._abandoned = entries

    async def run(self, cluster_id: ClusterId, get_states: Callable[[], list[TaskState]]) -> None:
        """Keep `reported` current until cancelled. A healthy node sends no request for it."""
        failures = self._runtime.failures
        while True:
            suspects = failures.list_suspects(asyncio.get_running_loop().time())
            if suspects or self._abandoned:
                await self._check(cluster_id, suspects)
            lasting = failures.list_lasting(asyncio.get_running_loop().time())
            # By id: users are told to remove it, and its name may have passed to its successor.
            objects = [
                DamagedObject("container", key[:12], item.cause, item.project, item.service, True)
                for key, item in self._abandoned.items()
            ]
            objects += _describe_failures(lasting, get_states()) if lasting else ()
            if (reported := tuple(objects[:REPORTED_OBJECTS_MAX])) != self.reported:
                self.reported = reported
                self.changed.notify()
            await self._clock.sleep(CHECK_INTERVAL_S)

    async def _check(self, cluster_id: ClusterId, suspects: Iterable[EngineObject]) -> None:
        """Ask the engine about the suspects again, and forget the containers that are gone."""
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                await self._runtime.ping()
        except DrayError, TimeoutError:  # that is a fault of the node, and of no object
            self._runtime.failures.forget()
            return
        await asyncio.gather(*map(self._ask_again, suspects))
        if known := self.abandoned_ids:
            with contextlib.suppress(DrayError, TimeoutError):  # the next check tries again
                async with asyncio.timeout(CHECK_TIMEOUT_S):
                    gone = known - await self._runtime.list_container_ids(cluster_id)
                if gone:
                    await self._update({}, gone)

    async def _ask_again(self, suspect: EngineObject) -> None:
        with contextlib.suppress(DrayError, TimeoutError):  # the runtime records the failure
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                if suspect.kind == "volume":
                    await self._runtime.volume_exists(suspect.name)
                elif suspect.kind == "container" and not self.find_cause(suspect.name):
                    await self._runtime.inspect(suspect.name)
        if self.find_cause(suspect.name):
            self._runtime.failures.forget(suspect)


def _describe_failures(
    causes: dict[EngineObject, str], states: Iterable[TaskState]
) -> list[DamagedObject]:
    """Return each object once, and a task's container with its name and its service."""
    tasks: dict[str, tuple[str, str, str]] = {}
    for state in states:
        name = format_attempt_container_name(state.task_id, state.slot, state.container_number)
        tasks[name] = tasks[state.container_id] = (name, state.slot.project, state.slot.service)
    objects = {}
    for subject, cause in causes.items():
        task = tasks.get(subject.name) if subject.kind == "container" else None
        name, project, service = task or (subject.name, "", "")
        objects[subject.kind, name] = DamagedObject(subject.kind, name, cause, project, service)
    return list(objects.values())
