"""Starts a trial container of a database on restored data, and waits for its health check."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
import stat
from collections import deque
from collections.abc import Collection, Coroutine, Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.cluster.quotes import add_quote
from dray.cluster.verification import FAILED_START_KEY
from dray.daemon.tasks import convert_foreign_cancellation
from dray.data.catalogue import REDIS, STORE_BY_NAME
from dray.data.databases import serves_database_files
from dray.errors import DrayError, FailedPrecondition
from dray.model import Health, Healthcheck, HealthcheckKind, Mount, MountKind
from dray.names import ClusterId, TaskId, id_text
from dray.node.agent.agent import Agent
from dray.node.agent.core.anonymous_volumes import substitute_anonymous_volumes
from dray.node.agent.tasks.known_secrets import describe_check
from dray.node.agent.tasks.task_steps import CopySource
from dray.node.features.volumes.backups.core.trial_container import (
    RestoredMount,
    SourceKind,
    build_trial_request,
    derive_trial_cluster_id,
    isolate_mount,
    make_restored_bind,
    plan_trial_check,
    split_restored_mounts,
)
from dray.node.runtime.core.exits import OUTPUT_BYTES_MAX, format_output_tail
from dray.node.runtime.interface import Container, ContainerState, LogQuery, Refused, Runtime
from dray.node.volumes.inventory.files import read_contents
from dray.units import format_duration
from dray.utils.secret_text import hide_known_values

POLL_INTERVAL_S: Final = 0.2
# Checks start much earlier than the service's own, and may pass before the program reads its data.
STAY_HEALTHY_S: Final = 2.0
STAY_RUNNING_S: Final = 10.0  # without a health check; a server rejects damaged files sooner
LOG_TAIL_LINES: Final = 10
LOG_TAIL_TIMEOUT_S: Final = 5.0
SCANNED_ENTRIES_MAX: Final = 20_000  # of a read-only directory, in the search for sockets

_SYSTEM_DIRECTORIES: Final = (Path("/dev"), Path("/proc"), Path("/run"))
_HARMLESS_DEVICES: Final = frozenset({"/dev/null", "/dev/random", "/dev/urandom", "/dev/zero"})


async def is_database_server(agent: Agent, task_id: TaskId, directories: Mapping[str, str]) -> bool:
    """Return whether a task's spec or its restored files show a database server.

    An application with an embedded database is none: it may need other services to start.
    """
    state = agent.tasks.states.get(task_id)
    if state is None or agent.assigned is None or task_id not in agent.assigned.tasks:
        return True  # the check reports that the task has gone
    if serves_database_files(agent.get_attempt_spec(state).spec_entry.template.container):
        return True
    names = (await asyncio.to_thread(_find_databases, directories)).values()
    return any(store and store.markers for store in map(STORE_BY_NAME.get, names))


async def check_restored_data(
    agent: Agent,
    runtime: Runtime,
    clock: Clock,
    *,
    task_id: TaskId,
    directories: Mapping[str, str],
) -> str:
    """Run an isolated copy of a task on restored data; return one sentence on what it proved.

    The copy writes to the directories. It is removed before this returns, also if cancelled.

    Args:
        task_id: A task that is assigned to this node; it need not be running.
        directories: Restored directories, by Docker volume name or by bind mount source.

    Raises:
        FailedPrecondition: The service did not become healthy, or cannot be checked.
        DrayError: The engine, or the leader with the service's secrets, is unreachable.
    """
    state = agent.tasks.states.get(task_id)
    if state is None or agent.assigned is None or task_id not in agent.assigned.tasks:
        raise FailedPrecondition(
            "the task whose data is verified is no longer on this node",
            hint="run the command again",
        )
    work, service = agent.get_attempt_spec(state), f"{state.slot.project}/{state.slot.service}"
    steps = agent.steps
    trial_id = TaskId(id_text(secrets.token_bytes(16)))
    async with contextlib.AsyncExitStack() as cleanup:
        cleanup.push_async_callback(lambda: _run_to_completion(steps.remove_copy_files(trial_id)))
        with convert_foreign_cancellation():  # the leader may change while a secret is fetched
            prepared = await _run_to_completion(steps.prepare_copy(work, trial_id))
        source = _raise_if_refused(prepared, service)
        check = plan_trial_check(
            source.work.spec_entry.template.container.healthcheck,
            await runtime.read_image_healthcheck(source.image_id),
        )
        request = build_trial_request(
            source.work,
            trial_id,
            mounts=await _build_mounts(runtime, source, state.container_id, directories, service),
            files=source.files,
            healthcheck=check.healthcheck if check else Healthcheck(HealthcheckKind.DISABLED),
            node_hostname=socket.gethostname(),
        )
        before = await asyncio.to_thread(_find_databases, directories)
        # By name: the engine may create the container although the call fails.
        cleanup.push_async_callback(lambda: _run_to_completion(runtime.remove(request.name)))
        created = await _run_to_completion(steps.create_copy(source, request))
        container_id = _raise_if_refused(created, service).container_id
        _raise_if_refused(await runtime.start(container_id), service)
        hidden = steps.secrets.get_values(trial_id)
        timeout_s = check.healthy_timeout_s if check else None
        after_s = await _wait_until_healthy(
            runtime, clock, container_id, service, timeout_s, hidden
        )
    _refuse_new_databases(service, before, await asyncio.to_thread(_find_databases, directories))
    if check is None:
        return f"{service} has no health check, and ran on it for {STAY_RUNNING_S:g} s"
    return f"{service} became healthy on it after {after_s:.1f} s"


def _refuse_new_databases(
    service: str, before: Mapping[str, str], after: Mapping[str, str]
) -> None:
    for name, database in after.items():
        # Redis writes its first file whenever it first saves, so that proves nothing.
        if database not in ("", REDIS.name) and before.get(name) == "":
            raise FailedPrecondition(
                f"the backup of {name} has no {database} database: {service} created an empty one",
                hint="check where the service stores its data, or verify another backup",
            )


def _find_databases(directories: Mapping[str, str]) -> dict[str, str]:
    """Return each directory's kind of database, or ""; one in doubt is left out. Blocks."""
    databases = {}
    for name, path in directories.items():
        with contextlib.suppress(OSError):  # an unreadable directory is left out
            contents = read_contents(path)
            if contents.database or not contents.is_partial:
                databases[name] = contents.database
    return databases


async def remove_leftover_containers(runtime: Runtime, cluster_id: ClusterId) -> None:
    """Remove all trial containers with their anonymous volumes; call it before any check starts."""
    for container in await runtime.list_containers(derive_trial_cluster_id(cluster_id)):
        await runtime.remove(container.container_id)


def _raise_if_refused[T](result: T | Refused, service: str) -> T:
    if isinstance(result, Refused):
        raise FailedPrecondition(f"cannot start {service} on the restored data: {result.message}")
    return result


async def _run_to_completion[T](step: Coroutine[None, None, T]) -> T:
    """Delay cancellation until a step has ended, so that it cannot take effect after cleanup."""
    task = asyncio.create_task(step, name="trial container")
    cancellation: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait({task})
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation from (None if task.cancelled() else task.exception())
    return task.result()


# ---- the wait ------------------------------------------------------------------------------------


async def _wait_until_healthy(
    runtime: Runtime,
    clock: Clock,
    container_id: str,
    service: str,
    timeout_s: float | None,
    hidden: Collection[str],
) -> float:
    """Return after how many seconds a container became healthy, once it has stayed so.

    Without `timeout_s` it has no health check, and only has to keep running.
    """
    started_s = clock.monotonic_s()
    healthy_after_s: float | None = None
    check_failure = ""
    while True:
        container = await runtime.inspect(container_id)
        elapsed_s = clock.monotonic_s() - started_s
        if container is None:
            raise FailedPrecondition(
                f"the container that ran {service} on the restored data was removed",
                hint="run the command again",
            )
        if container.state is ContainerState.EXITED:
            problem = f"{service} {_describe_exit(container)} on the restored data"
            break
        if timeout_s is None:
            if elapsed_s >= STAY_RUNNING_S:
                return 0.0
        elif container.health is Health.HEALTHY:
            healthy_after_s = elapsed_s if healthy_after_s is None else healthy_after_s
            if elapsed_s - healthy_after_s >= STAY_HEALTHY_S:
                return healthy_after_s
        else:
            healthy_after_s, check_failure = (
                None,
                describe_check(container, hidden) or check_failure,
            )
            if elapsed_s >= timeout_s:
                within = format_duration(timeout_s)
                problem = f"{service} did not become healthy on the restored data within {within}"
                if check_failure:
                    problem = add_quote(f"{problem}; its health check failed", check_failure)
                break
        await clock.sleep(POLL_INTERVAL_S)
    log_tail = await _read_log_tail(runtime, container_id, hidden)
    message = f"{problem}; its log ends with:\n{log_tail}" if log_tail else problem
    raise FailedPrecondition(message, context={FAILED_START_KEY: service})


def _describe_exit(container: Container) -> str:
    if container.oom_killed:
        return f"ran out of memory (exit code {container.exit_code})"
    return f"exited with code {container.exit_code}"


async def _read_log_tail(runtime: Runtime, container_id: str, hidden: Collection[str]) -> str:
    """Return the last lines of a container's log, indented; empty if they cannot be read."""
    lines: deque[str] = deque(maxlen=LOG_TAIL_LINES)
    with contextlib.suppress(DrayError, TimeoutError):  # the log tail is optional
        async with (
            asyncio.timeout(LOG_TAIL_TIMEOUT_S),
            runtime.logs(container_id, LogQuery(tail_lines=LOG_TAIL_LINES)) as chunks,
        ):
            async for chunk in chunks:
                line = hide_known_values(chunk.data, hidden)
                lines.append(format_output_tail(line[-OUTPUT_BYTES_MAX:]))
    return "\n".join(f"  {line}" for line in lines if line)


# ---- mounts --------------------------------------------------------------------------------------


async def _build_mounts(
    runtime: Runtime,
    source: CopySource,
    live_container_id: str,
    directories: Mapping[str, str],
    service: str,
) -> tuple[Mount, ...]:
    """Return the mounts of a trial container."""
    # Only the task's container has the names of its anonymous volumes.
    live = await runtime.inspect(live_container_id) if live_container_id else None
    anonymous = directories.keys() - {mount.source for mount in source.mounts}
    names_by_path = {
        volume.target: volume.name
        for volume in (live.volumes if live is not None else ())
        if volume.name in anonymous
    }
    restored, others = split_restored_mounts(
        substitute_anonymous_volumes(source.mounts, names_by_path), directories
    )
    if not restored:
        raise FailedPrecondition(f"{service} does not mount {' or '.join(sorted(directories))}")
    mounts = await asyncio.to_thread(_bind_restored_data, restored, directories, service)
    for mount in others:
        path = await _find_source_path(runtime, source, mount)
        kind = SourceKind.DIRECTORY
        if path is not None:
            kind = await asyncio.to_thread(_classify_source, path, mount, source.api_paths)
        if (isolated := isolate_mount(mount, kind)) is not None:
            mounts.append(isolated)
    return tuple(mounts)


def _bind_restored_data(
    restored: Iterable[RestoredMount], directories: Mapping[str, str], service: str
) -> list[Mount]:
    """Return bind mounts of restored data, after checking their sources. Blocks."""
    mounts = []
    for entry in restored:
        root = Path(os.path.realpath(directories[entry.origin]))
        # Docker follows links in the source of a bind mount, and a backup can contain any link.
        path = Path(os.path.realpath(root / entry.subpath))
        if not path.is_relative_to(root):
            raise FailedPrecondition(
                f"{service} mounts {entry.subpath} of {entry.origin}, "
                "which leads out of the restored data"
            )
        if not os.path.isdir(path) and not os.path.isfile(path):
            raise FailedPrecondition(
                f"{service} mounts {entry.subpath} of {entry.origin}, "
                "which is missing in the restored data"
            )
        mounts.append(make_restored_bind(entry.mount, str(path)))
    if not any(_contains_file(Path(mount.source)) for mount in mounts):
        raise FailedPrecondition(
            f"the restored data has no files where {service} mounts it, "
            "so its health check would prove nothing",
            hint="check that the service stores its data in this volume",
        )
    return mounts


def _contains_file(path: Path) -> bool:
    return path.is_file() or any(entry.is_file(follow_symlinks=False) for entry in _walk(path))


async def _find_source_path(runtime: Runtime, source: CopySource, mount: Mount) -> Path | None:
    """Return the path on the node that a mount may expose; None: it has none, or is replaced."""
    if mount.kind is MountKind.BIND:
        return Path(mount.source)
    if mount.kind is not MountKind.VOLUME or not mount.source or not mount.read_only:
        return None
    directory = await runtime.find_volume_directory(mount.source)
    for volume in source.work.project_parts.volumes:
        options = dict(volume.driver_opts)
        if volume.name == mount.source and "bind" in options.get("o", ""):
            directory = options.get("device", directory)
    subpath = mount.volume.subpath if mount.volume is not None else ""
    return Path(directory, subpath) if directory else None


def _classify_source(path: Path, mount: Mount, api_paths: Iterable[Path]) -> SourceKind:
    """Return what the source of a mount is. Blocks."""
    path = Path(os.path.realpath(path))
    try:
        mode = path.stat().st_mode
    except OSError:
        is_socket = path.suffix == ".sock"  # its server is restarting
        return SourceKind.SPECIAL_FILE if is_socket else SourceKind.UNUSABLE_DIRECTORY
    if stat.S_ISREG(mode) or str(path) in _HARMLESS_DEVICES:
        return SourceKind.FILE
    if not stat.S_ISDIR(mode):
        return SourceKind.SPECIAL_FILE
    if not mount.read_only:
        return SourceKind.DIRECTORY
    forbidden = (*_SYSTEM_DIRECTORIES, *(Path(os.path.realpath(api)) for api in api_paths))
    if (
        any(other.is_relative_to(path) for other in forbidden)
        or any(path.is_relative_to(other) for other in _SYSTEM_DIRECTORIES)
        or any(_is_special_file(entry) for entry in islice(_walk(path), SCANNED_ENTRIES_MAX))
    ):
        return SourceKind.UNUSABLE_DIRECTORY
    return SourceKind.DIRECTORY


def _is_special_file(entry: os.DirEntry[str]) -> bool:
    return not (entry.is_symlink() or entry.is_file() or entry.is_dir())


def _walk(directory: Path) -> Iterator[os.DirEntry[str]]:
    """Yield the entries below a directory, breadth first, without following links. Blocks."""
    pending = deque([str(directory)])
    while pending:
        # A live directory may be removed meanwhile.
        with contextlib.suppress(OSError), os.scandir(pending.popleft()) as entries:
            for entry in entries:
                yield entry
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
