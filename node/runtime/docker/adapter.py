"""Implements the container `Runtime` interface on the Docker Engine API.

Requests go through `client.py`. To wait for a container's exit, it listens to the engine's events
(`events.py`) and inspects the container after each, so hundreds of waits share one connection. The
pure modules in `core` build the requests and parse the responses.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.clock import SystemClock
from dray.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    Unavailable,
)
from dray.model import Health, Healthcheck, ImageOptions, StringMap
from dray.names import ClusterId, TaskId
from dray.node.runtime.core.volumes import find_volume_conflict, needs_recreation
from dray.node.runtime.docker.client import (
    CONCURRENT_CALLS_MAX,
    EngineApiError,
    EngineClient,
    quote_path_segment,
)
from dray.node.runtime.docker.core.answers import (
    EVENT_ACTIONS,
    EngineJson,
    container_from_inspect,
    container_from_list_entry,
    find_dropped_settings,
    health_from_list_entry,
    healthcheck_from_image,
    parse_engine_info,
    parse_rfc3339_ns,
    usage_from_stats,
    volume_from_json,
)
from dray.node.runtime.docker.core.create_request import (
    LABEL_CLUSTER_ID,
    LABEL_TASK_ID,
    UMASK_API_MIN,
    JsonObject,
    build_create_body,
    list_required_volumes,
    needs_image_entrypoint,
)
from dray.node.runtime.docker.core.errors import classify_engine_error, to_single_line
from dray.node.runtime.docker.core.inspect_cache import InspectCache
from dray.node.runtime.docker.core.setups import LABEL_COMPOSE_PROJECT, parse_setup
from dray.node.runtime.docker.core.storage import (
    ADOPTED_LABEL_PREFIX,
    encode_companion_labels,
    label_volume_name,
    labelled_volume_name,
    merge_companion_labels,
)
from dray.node.runtime.docker.engine_restarts import EngineRestarts
from dray.node.runtime.docker.events import EventHub, wait_for_event
from dray.node.runtime.docker.host_gateway import resolve_host_gateway
from dray.node.runtime.docker.http import EngineStream
from dray.node.runtime.docker.images import (
    LayerIndex,
    assemble_image,
    import_image,
    inspect_image,
    load_image,
    open_image_archive,
    tag_image,
)
from dray.node.runtime.docker.log_rotation import LogDefaults, is_log_rotated
from dray.node.runtime.docker.pull import STALL_TIMEOUT_S, ImagePuller, NodeLoginReader, find_image
from dray.node.runtime.docker.reconnection import reconnect_network
from dray.node.runtime.docker.registry import RegistryClient
from dray.node.runtime.docker.stops import was_stopped
from dray.node.runtime.docker.storage import (
    MountLister,
    VolumeKeepers,
    find_volume_directory,
    open_volume,
    read_storage,
)
from dray.node.runtime.docker.streams import open_archive, open_exec, open_logs, send_archive
from dray.node.runtime.failures import EngineFailed
from dray.node.runtime.interface import (
    Attachment,
    Container,
    ContainerMounts,
    ContainerRequest,
    ContainerState,
    CreateResult,
    EngineInfo,
    ExecRequest,
    ExecSession,
    LocalLayers,
    LogChunk,
    LogQuery,
    PullProgress,
    PullResult,
    RefusalKind,
    Refused,
    RegistryCredentials,
    RuntimeEvent,
    StartResult,
    Volume,
    VolumeRequest,
)
from dray.node.runtime.listener import EventListener
from dray.node.runtime.processes import DEFAULT_PIDS_MIN, watch_process_exit
from dray.node.runtime.setups import ContainerSetup
from dray.node.runtime.usage import ContainerUsage
from dray.utils.backoff import Backoff
from dray.views import ImageInfo, ImageLookup, StorageAnswer

RESPONSE_TIMEOUT_S: Final = 60.0  # a start on a busy disk takes seconds, not minutes
INSPECT_INTERVAL_S: Final = 300.0  # while waiting for an end without events
REMOVAL_POLL_BACKOFF: Final = Backoff(first_s=0.02, max_s=1.0)
# Covers the time from a start's inspection to the wait for the end.
INSPECT_CACHE_MAX_AGE_S: Final = 5.0
UNSTARTED_CONTAINERS_MAX: Final = 1_024  # containers
CONCURRENT_STARTS_MAX: Final = 12  # creates and starts at a time; other calls do not wait for them
CONCURRENT_STARTS_MIN: Final = 3
# Beside one per core, to keep them busy; more only take longer each.
CONCURRENT_STARTS_BEYOND_CORES: Final = 1
# The share of the response timeout after which a start counts as stuck.
STUCK_START_TIMEOUT_FRACTION: Final = 1 / 6
STUCK_STARTS_MAX: Final = 3  # stuck starts that may give up their slots
KILL_TIMEOUT_S: Final = 30.0  # a process that outlives SIGKILL for so long is stuck in the kernel
_NOT_FOUND_DAMAGE: Final = "the Docker Engine lists it, but does not find it"

assert CONCURRENT_STARTS_MAX + STUCK_STARTS_MAX < CONCURRENT_CALLS_MAX


def concurrent_start_limit(cores: int) -> int:
    """Return the limit of simultaneous creates and starts for a number of cores."""
    return min(
        max(cores + CONCURRENT_STARTS_BEYOND_CORES, CONCURRENT_STARTS_MIN), CONCURRENT_STARTS_MAX
    )


class DockerRuntime:
    """A Docker Engine behind its Unix socket; a `Runtime`.

    Made and used within one event loop; `close` it at the end.
    """

    def __init__(
        self,
        socket_path: Path,
        *,
        answer_timeout_s: float = RESPONSE_TIMEOUT_S,
        pull_silence_max_s: float = STALL_TIMEOUT_S,
        own_login: NodeLoginReader | None = None,
        default_pids: int = DEFAULT_PIDS_MIN,
        reaches_registries: bool = False,
    ) -> None:
        """Set the engine's socket; nothing is sent yet.

        Args:
            answer_timeout_s: Timeout for the response to a call.
            pull_silence_max_s: Seconds without data from a registry after which a pull is refused.
            own_login: Tried when a registry refuses a project's credentials; None: nothing is.
            default_pids: The process limit of a container that sets none.
            reaches_registries: This process is in the engine's network, and may ask them itself.
        """
        self._default_pids = default_pids
        self._client = EngineClient(socket_path, answer_timeout_s=answer_timeout_s)
        self.failures = self._client.failures
        self._start_semaphore = asyncio.Semaphore(concurrent_start_limit(os.cpu_count() or 1))
        self._stuck_start_count = 0
        self._slot_timeout_s = answer_timeout_s
        self._inspect_cache = InspectCache()
        self._cached_cpu_count = 0
        self._log_defaults = LogDefaults(self._client)
        self._loaded_image_ids: dict[tuple[str, str], str] = {}
        self._layer_index = LayerIndex(self._client)
        self._created_unix_s = SystemClock().unix_s()
        self._engine_restarts = EngineRestarts(self._client, socket_path)
        self._mounts = MountLister(self._client)
        self._keepers = VolumeKeepers(self._client)
        self._volume_recreate_lock = asyncio.Lock()  # a volume
        self._kept_container_ids = (frozenset[str](), frozenset[str]())
        self.make_way: Callable[[str], Awaitable[None]] = lambda _: asyncio.sleep(0)
        self.while_removing: Callable[[str], AbstractAsyncContextManager[None]] = lambda _: (
            contextlib.nullcontext()
        )
        self._unstarted_container_ids: set[str] = set()  # created here and not started yet
        self._event_hub = EventHub(self._open_events, asyncio.sleep, self._inspect_cache)
        registries = RegistryClient(self._client) if reaches_registries else None
        self._puller = ImagePuller(
            self._client,
            silence_max_s=pull_silence_max_s,
            own_login=own_login,
            registries=registries,
        )

    async def info(self) -> EngineInfo:
        """Return the engine's description of itself."""
        return parse_engine_info(await self._client.call("GET", "/info"))

    async def ping(self) -> None:
        """Return once the engine has responded."""
        await self._client.call("GET", "/_ping")

    async def pull(
        self,
        image: ImageOptions,
        *,
        credentials: RegistryCredentials | None = None,
        progress: Callable[[PullProgress], None] | None = None,
    ) -> PullResult | Refused:
        """Make an image available on the node, according to its pull policy."""
        return await self._puller.pull(image, credentials, progress)

    async def pull_as(
        self,
        local_name: str,
        image: ImageOptions,
        *,
        credentials: RegistryCredentials | None = None,
        progress: Callable[[PullProgress], None] | None = None,
    ) -> PullResult | Refused:
        """Pull an image under another name, without the node's login."""
        return await self._puller.pull(image, credentials, progress, local_name)

    # ---- container lifecycle

    async def create(self, request: ContainerRequest) -> CreateResult | Refused:
        """Create a container without starting it."""
        for name in list_required_volumes(request.spec):
            if not await self.volume_exists(name):
                return Refused(RefusalKind.VOLUME_MISSING, f"volume {name} is not on this node")
        entrypoint: tuple[str, ...] = ()
        if needs_image_entrypoint(request.spec):
            image_entrypoint = await self._read_image_list(
                request.spec.image.reference, "Entrypoint"
            )
            if isinstance(image_entrypoint, Refused):
                return image_entrypoint
            entrypoint = image_entrypoint
        request = await self._log_defaults.apply(request, self._acquire_start_slot)
        request = await resolve_host_gateway(self._client, request)
        api, limits = await self._client.get_api_version(), request.spec.limits
        if request.spec.umask is not None:  # the engine drops it from a request of an older version
            api = min(await self._client.fetch_latest_api_version(), UMASK_API_MIN)
        cpus = await self._get_cpu_count() if limits.cpu_millis is not None else 0
        prepared = build_create_body(
            request,
            api=api,
            image_entrypoint=entrypoint,
            cpus=cpus,
            default_pids=self._default_pids,
        )
        if isinstance(prepared, Refused):
            return prepared
        query = {
            "name": request.name,
            **({"platform": prepared.platform} if prepared.platform else {}),
        }
        try:
            async with self._acquire_start_slot():
                response = await self._client.call(
                    "POST",
                    "/containers/create",
                    query=query,
                    body=dict(prepared.body),
                    blames_request=True,
                    api=api,
                )
        except EngineApiError as err:
            return await self._refine_platform_refusal(_to_refused(err), request.spec.image)
        self._unstarted_container_ids.add(response["Id"])
        if len(self._unstarted_container_ids) > UNSTARTED_CONTAINERS_MAX:
            self._unstarted_container_ids.pop()
        return CreateResult(
            response["Id"], find_dropped_settings(response.get("Warnings") or (), limits)
        )

    async def _get_cpu_count(self) -> int:
        """Return the engine's number of CPUs; it is read once for each connection to its events."""
        if not self._cached_cpu_count:
            self._cached_cpu_count = (await self.info()).cpus
        return self._cached_cpu_count

    @contextlib.asynccontextmanager
    async def _acquire_start_slot(self) -> AsyncIterator[None]:
        """Hold one of the slots that limit concurrent creates and starts.

        A few that take very long, as with a volume whose server is gone, release their slots.

        Raises:
            DeadlineExceeded: No slot is free within the response timeout.
        """
        try:
            async with asyncio.timeout(self._slot_timeout_s):
                await self._start_semaphore.acquire()
        except TimeoutError as err:
            text = "the Docker Engine is busy starting other containers"
            raise DeadlineExceeded(text) from err
        is_stuck = False

        def make_room() -> None:
            nonlocal is_stuck
            if self._stuck_start_count < STUCK_STARTS_MAX:
                is_stuck = True
                self._stuck_start_count += 1
                self._start_semaphore.release()

        loop = asyncio.get_running_loop()
        timer = loop.call_later(self._slot_timeout_s * STUCK_START_TIMEOUT_FRACTION, make_room)
        try:
            yield
        finally:
            timer.cancel()
            if is_stuck:
                self._stuck_start_count -= 1
            else:
                self._start_semaphore.release()

    async def _refine_platform_refusal(self, refused: Refused, image: ImageOptions) -> Refused:
        """Correct the refusal of an image of another platform, which Docker 26 calls missing."""
        if refused.kind is not RefusalKind.IMAGE_NOT_FOUND or not image.platform:
            return refused
        local_image = await find_image(self._client, image.reference)
        if local_image is None:
            return refused
        actual = f"{local_image.get('Os')}/{local_image.get('Architecture')}"
        text = f"image {image.reference} on this node is for {actual}, not for {image.platform}"
        return Refused(RefusalKind.WRONG_PLATFORM, text)

    async def _read_image_list(self, reference: str, key: str) -> tuple[str, ...] | Refused:
        image = await find_image(self._client, reference)
        if image is None:
            return Refused(RefusalKind.IMAGE_NOT_FOUND, f"No such image: {reference}")
        return tuple((image.get("Config") or {}).get(key) or ())

    async def start(
        self, container_id: str, *, last_started_unix_s: float = 0.0
    ) -> StartResult | Refused:
        """Start a container, unless it runs or was started since `last_started_unix_s`."""
        if container_id not in self._unstarted_container_ids:
            container = await self._inspect_or_list(container_id)
            if container and container.damage and not container.is_alive:
                return Refused(RefusalKind.OTHER, container.damage)
            if container and (
                container.is_alive or container.started_unix_s != last_started_unix_s
            ):
                return StartResult(container_id)
        result = await self._start(container_id)
        if isinstance(result, Refused) and result.kind is RefusalKind.NETWORK_MISSING:
            details = await self._inspect_raw(container_id)
            if details is not None and await reconnect_network(self._client, details):
                return await self._start(container_id)
        return result

    async def _start(self, container_id: str) -> StartResult | Refused:
        try:
            async with self._acquire_start_slot():
                self._unstarted_container_ids.discard(container_id)
                await self._client.call(
                    "POST", f"/containers/{container_id}/start", blames_request=True
                )
        except EngineApiError as err:
            return _to_refused(err, container_id)
        return StartResult(container_id)

    async def stop(self, container_id: str, *, signal: str, grace_s: float) -> None:
        """Send the signal, wait for the grace period, then kill."""
        async with self._event_hub.listen(container_id) as listener:
            container = await self._inspect_or_list(container_id)
            if container is None or not container.is_alive:
                return
            if not await self._send_signal(container_id, signal or container.stop_signal):
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(grace_s):
                    await self._wait_for_exit(container_id, listener)
                    return
            if not await self._send_signal(container_id, "SIGKILL"):
                return
            try:
                async with asyncio.timeout(KILL_TIMEOUT_S):
                    await self._wait_for_exit(container_id, listener)
            except TimeoutError as err:
                text = f"{container.name} is still running {KILL_TIMEOUT_S:g} s after SIGKILL"
                raise DeadlineExceeded(text) from err

    async def set_paused(self, container_id: str, *, is_paused: bool) -> None:
        """Freeze a container's processes, or let them continue."""
        try:
            if is_paused:
                await self._client.call("POST", f"/containers/{container_id}/pause")
            else:
                await self._client.call("POST", f"/containers/{container_id}/unpause")
        except (EngineApiError, EngineFailed) as err:  # also if it is in that state already
            container = await self._inspect_or_list(container_id)
            if container is None or not container.is_alive:
                raise NotFound("the container has exited", hint="see `dray ps`") from err
            if (container.state is ContainerState.PAUSED) != is_paused:
                raise EngineFailed(to_single_line(err.message)) from err

    async def _send_signal(self, container_id: str, signal: str) -> bool:
        """Send a signal; return whether the container ran."""
        try:
            path = f"/containers/{container_id}/kill"
            await self._client.call("POST", path, query={"signal": signal})
        except EngineApiError as err:
            if err.status == 404 and await self._inspect_or_list(container_id):
                raise EngineFailed(to_single_line(err.message)) from err
            if err.status in (404, 409):
                return False
            raise InvalidRequest(to_single_line(err.message)) from err
        return True

    async def rename(self, container_id: str, name: str) -> None:
        """Give a container a name that no other one has."""
        try:
            await self._client.call(
                "POST", f"/containers/{container_id}/rename", query={"name": name}
            )
        except EngineApiError as err:
            raise FailedPrecondition(to_single_line(err.message)) from err

    async def remove(self, container_id: str) -> None:
        """Remove a container, killing it if it runs, and its anonymous volumes unless labelled."""
        is_kept = await self._has_retained_volumes(container_id)
        try:
            options = {"v": "0" if is_kept else "1", "force": "1"}
            await self._client.call("DELETE", f"/containers/{container_id}", query=options)
        except EngineApiError as err:
            if err.status == 404:
                return
            if err.status != 409:
                raise FailedPrecondition(to_single_line(err.message)) from err
            await self._wait_for_removal(container_id)

    async def _has_retained_volumes(self, container_id: str) -> bool:
        """Return whether an anonymous volume of a container is labelled, or might be."""
        try:
            container = await self.inspect(container_id, seen_within_s=INSPECT_CACHE_MAX_AGE_S)
        except EngineFailed:
            return True
        mounts = container.volumes if container is not None else ()
        names = [label_volume_name(mount.name) for mount in mounts if mount.is_anonymous]
        return any([await self.volume_exists(name) for name in names])

    async def _wait_for_removal(self, container_id: str) -> None:
        """Wait until a container that another client is removing is gone."""
        delay_s = REMOVAL_POLL_BACKOFF.first_s
        try:
            async with asyncio.timeout(KILL_TIMEOUT_S):
                while await self._inspect_raw(container_id) is not None:
                    await asyncio.sleep(delay_s)
                    delay_s = REMOVAL_POLL_BACKOFF.step_after_s(delay_s)
        except TimeoutError as err:
            text = f"container {container_id} has been in removal for {KILL_TIMEOUT_S:g} s"
            raise DeadlineExceeded(text) from err

    async def wait(
        self, container_id: str, process_ended: Callable[[], None] = lambda: None
    ) -> Container | None:
        """Wait for a container's end and return it; None: it does not exist any more."""
        async with (
            self._event_hub.listen(container_id) as listener,
            contextlib.AsyncExitStack() as held,
        ):

            async def noticing(pid: int) -> None:
                await held.enter_async_context(watch_process_exit(pid, container_id, process_ended))

            return await self._wait_for_exit(container_id, listener, noticing)

    async def _wait_for_exit(
        self,
        container_id: str,
        listener: EventListener,
        on_process: Callable[[int], Awaitable[None]] | None = None,
    ) -> Container | None:
        """Inspect the container now and after every event until it has ended or is gone."""
        has_inspected = False
        while True:
            try:
                container = await self._inspect_or_list(
                    container_id, seen_within_s=0.0 if has_inspected else INSPECT_CACHE_MAX_AGE_S
                )
                if container is None:
                    return None
                if container.state is ContainerState.EXITED:
                    return container
            except Unavailable, DeadlineExceeded:
                if not has_inspected:
                    raise
                container = None
            if (
                on_process is not None
                and not has_inspected
                and container is not None
                and container.pid
            ):
                await on_process(container.pid)
            has_inspected = True
            # The event that a failed inspection has followed does not come again.
            timeout_s = INSPECT_INTERVAL_S if container else self._client.overdue_s
            await wait_for_event(listener, timeout_s)

    async def was_stopped(self, exited: Container) -> bool:
        """Return whether `docker stop`, `kill` or `restart` has ended a container's last run."""
        return await was_stopped(self._client, exited, self._created_unix_s)

    async def was_oom_killed(self, container_id: str) -> bool:
        """Return whether the kernel has killed a process of an ended container for memory."""
        return await self._event_hub.was_oom_killed(container_id)

    # ---- state ---------------------------------------------------------------------------------

    async def inspect(self, container_id: str, *, seen_within_s: float = 0.0) -> Container | None:
        """Return the container with this id or name; None: there is none."""
        at_s, sequence = asyncio.get_running_loop().time(), self._inspect_cache.current_sequence()
        if seen_within_s:
            cached = self._inspect_cache.get_if_fresh(container_id, at_s - seen_within_s)
            # The event of a new start may still be on its way.
            if cached is not None and cached.state is not ContainerState.EXITED:
                return cached
        details = await self._inspect_raw(container_id)
        if details is None:
            return None
        container = _parse_container(details)
        is_exited = container.state is ContainerState.EXITED
        if is_exited and await self._engine_restarts.has_ended(container):
            container = replace(container, is_ended_by_engine=True)
        if self._event_hub.is_connected:
            self._inspect_cache.store(sequence, at_s, container)
        return container

    async def _inspect_or_list(
        self, container_id: str, *, seen_within_s: float = 0.0
    ) -> Container | None:
        """Like `inspect`, but one that the engine only lists is returned with `damage`."""
        try:
            if container := await self.inspect(container_id, seen_within_s=seen_within_s):
                return container
            damage = _NOT_FOUND_DAMAGE
        except EngineFailed as err:
            damage = err.message
        for entry in await self._client.list_containers(with_stopped=True, id=[container_id]):
            if entry["Id"] == container_id and entry.get("State") != "removing":
                return container_from_list_entry(entry, damage)
        return None

    async def _inspect_raw(self, container_id: str) -> EngineJson | None:
        return await self._get_or_none(f"/containers/{quote_path_segment(container_id)}/json")

    async def _get_or_none(self, path: str) -> EngineJson | None:
        """Return an object of the engine; None: it does not exist."""
        try:
            response: EngineJson = await self._client.call("GET", path)
        except EngineApiError as err:
            if err.status != 404:
                raise
            return None
        return response

    async def list_containers(
        self, cluster_id: ClusterId, *, but: Collection[str] = (), task_id: TaskId | None = None
    ) -> tuple[Container, ...]:
        """Return all containers of the cluster but some, sorted by name."""
        labels = () if task_id is None else (f"{LABEL_TASK_ID}={task_id}",)
        entries = await self._list_containers(cluster_id, *labels, with_stopped=True)
        inspected = await _gather_all(
            [self._inspect_listed(entry) for entry in entries if entry["Id"] not in but]
        )
        containers = [container for container in inspected if container is not None]
        return tuple(sorted(containers, key=lambda container: container.name))

    async def _inspect_listed(self, entry: EngineJson) -> Container | None:
        """Return a listed container, without a long wait: the caller needs the others too."""
        try:
            async with asyncio.timeout(2 * self._client.overdue_s):
                return await self._inspect_or_list(entry["Id"])
        except TimeoutError, DeadlineExceeded:  # it is reported as damaged
            return container_from_list_entry(entry, "the Docker Engine does not respond")

    async def list_container_ids(self, cluster_id: ClusterId) -> frozenset[str]:
        """Return the ids of the cluster's containers, running or not."""
        entries = await self._list_containers(cluster_id, with_stopped=True)
        return frozenset(entry["Id"] for entry in entries)

    async def list_running_health(self, cluster_id: ClusterId) -> Mapping[str, Health]:
        """Return the health of the cluster's running containers by id."""
        return {
            entry["Id"]: health_from_list_entry(entry)
            for entry in await self._list_containers(cluster_id, with_stopped=False)
        }

    async def _list_containers(
        self, cluster_id: ClusterId, *labels: str, with_stopped: bool
    ) -> list[EngineJson]:
        """Return the engine's list of the cluster's containers that have all these labels."""
        required = [f"{LABEL_CLUSTER_ID}={cluster_id}", *labels]
        return await self._client.list_containers(with_stopped=with_stopped, label=required)

    async def read_usage(self, container_ids: tuple[str, ...]) -> tuple[ContainerUsage, ...]:
        """Return the resource use of running containers."""
        usages = await _gather_all(
            [self._read_container_usage(container_id) for container_id in container_ids]
        )
        return tuple(usage for usage in usages if usage is not None)

    async def _read_container_usage(self, container_id: str) -> ContainerUsage | None:
        try:
            path = f"/containers/{container_id}/stats"
            query = {"stream": "0", "one-shot": "1"}
            stats = await self._client.call("GET", path, query=query)
        except EngineApiError, EngineFailed:  # it has exited, or is damaged
            return None
        return usage_from_stats(container_id, stats)

    # ---- streams ---------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def events(self) -> AsyncIterator[AsyncIterator[RuntimeEvent]]:
        """Follow the events of containers from now on."""
        async with self._event_hub.listen() as listener:
            yield aiter(listener)

    @contextlib.asynccontextmanager
    async def _open_events(self) -> AsyncIterator[EngineStream]:
        # The engine may have been replaced by another version.
        await self._client.negotiate_api_version()
        # The engine responds shortly before it records events from the new stream's start, so those
        # since its own time now are requested.
        info = await self._client.call("GET", "/info")
        self._cached_cpu_count = parse_engine_info(info).cpus
        self._log_defaults.forget()
        since_ns = parse_rfc3339_ns(info["SystemTime"]) or 0
        filters = {
            "type": ["container"],
            "label": [LABEL_CLUSTER_ID],
            "event": sorted(EVENT_ACTIONS),
        }
        query = {
            "since": f"{since_ns // 1_000_000_000}.{since_ns % 1_000_000_000:09d}",
            "filters": json.dumps(filters),
        }
        async with self._client.stream("GET", "/events", query=query) as stream:
            if stream.status >= 400:
                raise Unavailable(
                    f"the Docker Engine failed: {to_single_line(await stream.read_error_message())}"
                )
            yield stream

    def logs(
        self, container_id: str, query: LogQuery
    ) -> AbstractAsyncContextManager[AsyncIterator[LogChunk]]:
        """Read a container's log."""
        return open_logs(self._client, container_id, query)

    async def is_log_rotated(self, container_id: str) -> bool:
        """Return whether rotation may have dropped lines of a container's log."""
        details = await self._inspect_raw(container_id)
        return details is not None and await is_log_rotated(self._client, details)

    def attach(self, container_id: str, *, tty: bool) -> AbstractAsyncContextManager[Attachment]:
        """Connect to a container's main process."""
        from dray.node.runtime.docker.attach import open_attachment

        return open_attachment(self._client, container_id, tty=tty)

    def exec(
        self, container_id: str, request: ExecRequest
    ) -> AbstractAsyncContextManager[ExecSession]:
        """Run a command inside a running container."""
        return open_exec(self._client, container_id, request)

    def read_archive(
        self, container_id: str, path: str, *, follow_link: bool = False
    ) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Read a path of the container as a tar stream."""
        return open_archive(self._client, container_id, path, follow_link=follow_link)

    async def write_archive(
        self, container_id: str, path: str, chunks: AsyncIterator[bytes], *, chown: bool = False
    ) -> None:
        """Unpack a tar stream into a directory of the container."""
        await send_archive(self._client, container_id, path, chunks, chown=chown)

    async def inspect_image(self, lookup: ImageLookup) -> ImageInfo:
        """Return the id of a local image and its digests in its repository, if it is there."""
        return await inspect_image(self._client, lookup)

    async def list_image_volumes(self, reference: str) -> tuple[str, ...] | Refused:
        """Return the paths that a local image declares with `VOLUME`."""
        return await self._read_image_list(reference, "Volumes")

    async def read_image_healthcheck(self, image_id: str) -> Healthcheck | None:
        """Return the `HEALTHCHECK` of a local image; None: it declares none."""
        image = await find_image(self._client, image_id)
        if image is None:
            raise NotFound(f"there is no image {image_id} on this node")
        return healthcheck_from_image(image)

    async def resolve_image(
        self,
        reference: str,
        credentials: RegistryCredentials | None,
        *,
        with_node_login: bool = True,
    ) -> str | Refused:
        """Return the digest that a registry has for a reference; of its index, if it has one."""
        return await self._puller.resolve(reference, credentials, with_node_login=with_node_login)

    async def fetch_registry_layers(
        self, image: ImageOptions, login: RegistryCredentials | None, with_node_login: bool = True
    ) -> tuple[str, ...] | Refused:
        """Return the layers that an image has in its registry, without pulling it."""
        return await self._puller.fetch_layers(image, login, with_node_login=with_node_login)

    def save_image(self, image_id: str) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Read an image as an archive without tags; raises `NotFound` if it is missing."""
        return open_image_archive(self._client, image_id)

    async def import_image(self, reference: str, chunks: AsyncIterator[bytes]) -> None:
        """Load an archive of `save_image` under a tag; raises `InvalidRequest` if it is none."""
        await import_image(self._client, reference, chunks)

    async def list_image_layers(
        self, references: Sequence[str], *, with_others: bool = True
    ) -> tuple[LocalLayers, ...]:
        """Return the layers of those images that are here, then of the engine's newest others."""
        return await self._layer_index.list_layers(references, with_others=with_others)

    async def assemble_image(
        self, reference: str, chunks: AsyncIterator[bytes], bases: Sequence[LocalLayers]
    ) -> None:
        """Load an untrusted archive under a tag and no other name, and verify its layers."""
        await assemble_image(self._client, reference, chunks, bases)

    async def tag_image(self, image_id: str, reference: str) -> None:
        """Give a local image another name."""
        await tag_image(self._client, image_id, reference)

    async def load_image(self, reference: str, image_id: str, chunks: AsyncIterator[bytes]) -> None:
        """Load an image from an archive, unless the engine has it."""
        await load_image(self._client, reference, image_id, chunks, self._loaded_image_ids)

    # ---- storage ---------------------------------------------------------------------------------

    async def list_storage(self, *, with_sizes: bool) -> StorageAnswer:
        """Return all images and volumes of the engine."""
        return await read_storage(self._client, *self._kept_container_ids, with_sizes=with_sizes)

    def set_kept_containers(self, kept_ids: frozenset[str], replaced_ids: frozenset[str]) -> None:
        """Replace the stopped containers that are not listed as users of volumes."""
        self._kept_container_ids = (kept_ids, replaced_ids)

    async def remove_image(self, name: str) -> Refused | None:
        """Remove a name of an image, or an image by its id; refused while a container uses it."""
        return await self._delete(f"/images/{quote_path_segment(name)}")

    async def remove_build_cache(self, unused_s: int = 0, kept_bytes: int = 0) -> int:
        """Prune the build cache not used for `unused_s` down to a size; return the bytes freed."""
        filters = json.dumps({"until": [f"{unused_s}s"]} if unused_s > 0 else {})
        query = {"all": "1", "filters": filters, "keep-storage": str(kept_bytes)}
        response = await self._client.call("POST", "/build/prune", query=query)
        return int((response or {}).get("SpaceReclaimed") or 0)

    def open_volume(self, name: str) -> AbstractAsyncContextManager[str]:
        """Give the id of a container that has a volume at `HELPER_VOLUME_PATH`, for archives."""
        return open_volume(self._client, name)

    # ---- volumes ---------------------------------------------------------------------------------

    async def ensure_volume(self, request: VolumeRequest) -> Refused | None:
        """Create a volume if it does not exist, or has no data and was made with other options."""
        volume: Volume | Refused | None = await self.find_volume(request.name)
        if isinstance(volume, Volume) and needs_recreation(volume, request):
            # Two tasks would remove what the other one has made.
            async with self._volume_recreate_lock:
                volume = await self._remove_if_outdated(request)
                volume = volume or await self._create_volume(request)
        volume = volume or await self._create_volume(request)
        return volume if isinstance(volume, Refused) else find_volume_conflict(volume, request)

    async def _remove_if_outdated(self, request: VolumeRequest) -> Volume | Refused | None:
        """Return a volume unless it is outdated; then remove it."""
        volume = await self.find_volume(request.name)
        if volume is not None and needs_recreation(volume, request):
            return await self.remove_volume(request.name)
        return volume

    async def _create_volume(self, request: VolumeRequest) -> Volume | Refused:
        body: JsonObject = {
            "Name": request.name,
            "Driver": request.driver,
            "DriverOpts": dict(request.driver_opts),
            "Labels": dict(request.labels),
        }
        try:
            created = await self._client.call(
                "POST", "/volumes/create", body=body, blames_request=True
            )
        except EngineApiError as err:
            return _to_refused(err)
        return volume_from_json(created)

    async def label_volume(self, name: str, labels: StringMap) -> None:
        """Add labels to an existing volume, in place of those that were added before."""
        stored = tuple(encode_companion_labels(dict(labels)).items())
        request = VolumeRequest(label_volume_name(name), labels=stored)
        # Without labels it is no longer reported, so the leader would never release it.
        async with self._keepers.release(name, is_final=not labels):
            result = await self._delete(_get_volume_path(request.name))
            created = result or (await self._create_volume(request) if labels else None)
        if isinstance(created, Refused):
            raise Unavailable(f"cannot label volume {name}: {created.message}")

    async def keep_mounted_volumes(self, container_id: str, cluster_id: str = "") -> None:
        """Protect the volumes that outlive a task's container from `docker volume prune`."""
        await self._keepers.keep_mounted(container_id, cluster_id)

    async def keep_unused_volumes(
        self, cluster_id: ClusterId, external: Collection[str] = ()
    ) -> None:
        """Protect the cluster's volumes and these, if no container has them, from pruning."""
        await self._keepers.keep_unused(cluster_id, external)

    async def release_volumes(self, cluster_id: ClusterId, names: Collection[str]) -> None:
        """End the protection of these volumes, and give them none until the next call."""
        await self._keepers.set_released(cluster_id, names)

    async def list_task_volumes(self, cluster_id: ClusterId) -> frozenset[str]:
        """Return the named volumes that the containers of tasks have, running or not."""
        return await self._keepers.list_task_volumes(cluster_id)

    async def release_kept_volumes(self, cluster_id: ClusterId) -> None:
        """End the protection of all volumes that were kept for a cluster."""
        await self._keepers.release_all(cluster_id)

    async def find_volume_directory(self, name: str) -> str:
        """Return the directory in which the engine stores a volume's files; empty: it has none."""
        return await find_volume_directory(self._client, name)

    async def list_mounts(self) -> tuple[ContainerMounts, ...]:
        """Return the mounts of all running or paused containers, sorted by name."""
        return await self._mounts.list_mounts()

    async def read_setup(self, container_id: str) -> ContainerSetup | None:
        """Return what a container runs and mounts, dray's or not; None: it does not exist."""
        details = await self._get_or_none(f"/containers/{quote_path_segment(container_id)}/json")
        return None if details is None else parse_setup(details)

    async def list_changed_paths(self, container_id: str) -> tuple[str, ...]:
        """Return what a container has added or modified outside its mounts; this may be slow."""
        path = f"/containers/{quote_path_segment(container_id)}/changes"
        changes = await self._client.call("GET", path) or ()
        return tuple(change["Path"] for change in changes if change["Kind"] != 2)  # 2: deleted

    async def list_compose_containers(self, project: str) -> tuple[str, ...]:
        """Return the ids of a `docker compose` project's containers, running or not."""
        label = f"{LABEL_COMPOSE_PROJECT}={project}"
        entries = await self._client.list_containers(with_stopped=True, label=[label])
        return tuple(entry["Id"] for entry in entries)

    async def volume_exists(self, name: str) -> bool:
        """Return whether a volume of that name is on this node."""
        return await self._inspect_volume(name) is not None

    async def _inspect_volume(self, name: str) -> EngineJson | None:
        """Return a volume; its entry in the list, if the engine cannot describe it."""
        try:
            return await self._get_or_none(_get_volume_path(name))
        except EngineFailed:
            listed = (await self._client.call("GET", "/volumes"))["Volumes"] or ()
            if (entry := next((item for item in listed if item["Name"] == name), None)) is None:
                raise  # the list also omits the volumes of a driver that is down
            return dict(entry)

    async def list_volumes(self, label: tuple[str, str]) -> tuple[Volume, ...]:
        """Return the volumes with this label and value, sorted by name."""
        # One request: the engine combines label filters with AND, and cannot follow companions.
        response = await self._client.call("GET", "/volumes")
        volumes = {found["Name"]: found for found in response.get("Volumes") or ()}
        entries = {
            name: found
            for name, found in volumes.items()
            if (labels := found.get("Labels") or {}).get(label[0]) == label[1]
            or (
                labelled_volume_name(name)
                and labels.get(ADOPTED_LABEL_PREFIX + label[0]) == label[1]
            )
        }
        for name in set(map(labelled_volume_name, entries)) - {"", *entries}:
            try:
                entry = volumes.get(name) or await self._get_or_none(_get_volume_path(name))
            except EngineFailed:  # it must not look as if it were gone
                entry = {"Name": name, "Driver": "local"}
            if entry:
                entries[name] = entry
            else:  # removed with `docker volume rm`
                with contextlib.suppress(EngineFailed):  # the next call tries again
                    await self._delete(_get_volume_path(label_volume_name(name)))
        listed = map(volume_from_json, merge_companion_labels(entries.values()))
        return tuple(sorted(listed, key=lambda volume: volume.name))

    async def remove_volume(self, name: str) -> Refused | None:
        """Remove a volume with its data; refused while a container mounts it."""
        return await self.remove_engine_volume(name)

    async def remove_engine_volume(self, name: str) -> Refused | None:
        """Like `remove_volume`, but data and snapshots in the node's pool stay."""
        await self.make_way(name)
        async with self.while_removing(name), self._keepers.release(name):
            refused = await self._delete(_get_volume_path(name))
            return refused or await self._delete(_get_volume_path(label_volume_name(name)))

    async def _delete(self, path: str) -> Refused | None:
        try:
            await self._client.call("DELETE", path)
        except EngineApiError as err:
            if err.status == 404:
                return None
            return Refused(
                RefusalKind.OTHER, to_single_line(err.message), retryable=err.status == 409
            )
        return None

    async def find_volume(self, name: str) -> Volume | None:
        """Return a volume with its own and its added labels; None: there is none."""
        details = await self._inspect_volume(name)
        if details is None:
            return None
        companion = await self._get_or_none(_get_volume_path(label_volume_name(name)))
        merged = merge_companion_labels((details, companion)) if companion else ()
        return volume_from_json(merged[0] if merged else details)

    async def close(self) -> None:
        """End all streams and connections; containers keep running. It may be repeated."""
        await self._event_hub.close()
        await self._puller.close()
        self._client.close()


def _parse_container(details: EngineJson) -> Container:
    """Return a container from the engine's description.

    Raises:
        EngineFailed: Its form is not known.
    """
    try:
        return container_from_inspect(details)
    except (KeyError, ValueError, TypeError, AttributeError) as err:
        name = details.get("Name") or details.get("Id")
        text = f"cannot read the Docker Engine's description of {name}: {err!r}"
        raise EngineFailed(text) from err


def _to_refused(err: EngineApiError, container_id: str = "") -> Refused:
    return classify_engine_error(err.status, err.message, container_id=container_id)


async def _gather_all[T](calls: Iterable[Coroutine[None, None, T]]) -> list[T]:
    """Return all results in order; raise the first error once every call has ended."""
    done = await asyncio.gather(*calls, return_exceptions=True)
    results: list[T] = []
    for outcome in done:
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results


def _get_volume_path(name: str) -> str:
    return f"/volumes/{quote_path_segment(name)}"
