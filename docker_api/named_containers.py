"""Lets `docker inspect` and `docker exec` reach a container of any node by its name under Compose.

So a job such as `docker exec shop-db-1 pg_dump` survives a failover. The local engine comes first,
and the cluster's API decides whether the caller may run the command.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import secrets
import struct
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl

from dray.cluster.compose_names import format_compose_name
from dray.convert import CHUNK_BYTES_MAX
from dray.docker_api.cluster import CachedCluster
from dray.docker_api.container_mirror import ContainerMirror
from dray.docker_api.core.discovery.records import TaskContainer
from dray.docker_api.core.discovery.responses import build_details
from dray.docker_api.gate import GuardedEngine
from dray.docker_api.wire import IncomingRequest, Reply, json_reply, send_response
from dray.errors import AlreadyExists, DrayError, InvalidRequest, NotFound
from dray.model import JOB_KINDS, SlotKey
from dray.names import TaskId
from dray.utils.timeouts import cancel_and_wait
from dray.views import ExecInput, ExecOutput, ExecStart, TaskTarget, TerminalSize

if TYPE_CHECKING:
    from dray.client.streams import ExecSession

# dray's own names never need the cluster.
_CONTAINER_PATH: Final = re.compile(
    r"(?:/v[0-9.]+)?/containers/(?!dray-)(\w[\w.-]{0,254})/(json|exec)"
)
_EXEC_PATH: Final = re.compile(r"(?:/v[0-9.]+)?/exec/([0-9a-f]{64})/(json|start|resize)")
_CONTAINER_ID: Final = re.compile(r"[0-9a-f]{12,64}")
_FRAME_HEADER: Final = struct.Struct(">BxxxI")  # the stream, and the size of what follows
_STDOUT: Final = 1
_STDERR: Final = 2
_EXECS_MAX: Final = 1_000  # the oldest are forgotten
_FAILURE_EXIT_CODE: Final = 126  # as Docker has it for a command that it cannot run


@dataclass(slots=True)
class _Exec:
    """A command that a client has created; `exit_code` is None until it has ended."""

    start: ExecStart
    container_id: str
    is_started: bool = False
    exit_code: int | None = None
    session: ExecSession | None = field(default=None, repr=False)


class NamedContainerHandlers:
    """The endpoints for containers that the local engine does not run."""

    def __init__(
        self, cluster: CachedCluster, mirror: ContainerMirror, engine: GuardedEngine
    ) -> None:
        """Serve one caller, which has full access to the engine."""
        self._cluster, self._mirror, self._engine = cluster, mirror, engine
        self._execs: dict[str, _Exec] = {}

    async def serve(
        self, request: IncomingRequest, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool | None:
        """Return whether the connection may have another request; None: it is for the engine."""
        path, _, query = request.uri.partition("?")
        match = _CONTAINER_PATH.fullmatch(path) or _EXEC_PATH.fullmatch(path)
        if match is None or request.method != ("GET" if match[2] == "json" else "POST"):
            return None
        if match.re is _CONTAINER_PATH:
            if (container := await self._find(match[1])) is None:
                return None
            body = await request.read_body(reader, writer)
            is_inspection = match[2] == "json"
            reply = (
                json_reply(build_details(container))
                if is_inspection
                else self._create(container, body)
            )
            return await send_response(reply, request, reader, writer)
        if (command := self._execs.get(match[1])) is None:
            return None
        body = await request.read_body(reader, writer)
        if match[2] == "start":
            return await self._start(command, _parse_object(body), request, reader, writer)
        if match[2] == "resize":
            await _resize(command, dict(parse_qsl(query)))
        return await send_response(_describe(match[1], command), request, reader, writer)

    async def _find(self, name: str) -> TaskContainer | None:
        """Return the container of a name or id; None: the engine has its own, or none does."""
        local = await self._engine.request("GET", f"/containers/{name}/json")
        is_id = _CONTAINER_ID.fullmatch(name) is not None  # as `dray compose ps -q` prints it
        may_have_moved = local.status == 200 and not is_id and _is_stopped_task(local.json())
        if local.status != 404 and not may_have_moved:
            return None
        running = [item for item in (await self._mirror.read() or {}).values() if item.is_running]
        if is_id:
            return next((item for item in running if item.container_id.startswith(name)), None)
        candidates = [c for c in running if name in (c.name, format_compose_name(_get_slot(c)))]
        found = [container for container in candidates if await self._has_name(container, name)]
        if len(projects := sorted({_get_slot(container).project for container in found})) > 1:
            raise AlreadyExists(f"the projects {', '.join(projects)} have a container {name}")
        serving = min(found, key=lambda c: (c.is_withdrawn, c.started_unix_s), default=None)
        return serving and replace(serving, name=name)

    async def _has_name(self, container: TaskContainer, name: str) -> bool:
        """Return whether its node gives a container that name, which no tenant can choose."""
        slot = _get_slot(container)
        with contextlib.suppress(NotFound):  # it has just been removed
            async with self._cluster.client() as client:
                service = (await client.get_service(slot.project, slot.service)).service
            if service and service.record.spec.mode.kind not in JOB_KINDS:
                record = service.record
                chosen = "" if record.confinement else record.spec.task.container_name
                return format_compose_name(slot, chosen) == name
        return False

    def _create(self, container: TaskContainer, body: bytes) -> Reply:
        config = _parse_object(body)
        if not (command := _read_strings(config, "Cmd")):
            raise InvalidRequest("No exec command specified")
        start = ExecStart(
            TaskTarget(TaskId(container.task_id), _get_slot(container).project),
            command,
            user=str(config.get("User") or ""),
            working_dir=str(config.get("WorkingDir") or ""),
            environment=tuple(text for text in _read_strings(config, "Env") if "=" in text),
            tty=bool(config.get("Tty")),
            stdin=bool(config.get("AttachStdin")),
            privileged=bool(config.get("Privileged")),
        )
        exec_id = secrets.token_hex(32)
        self._execs[exec_id] = _Exec(start, container.container_id)
        if len(self._execs) > _EXECS_MAX:
            del self._execs[next(iter(self._execs))]
        return json_reply({"Id": exec_id}, 201)

    async def _start(
        self,
        command: _Exec,
        options: dict[str, Any],
        request: IncomingRequest,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> bool:
        if command.is_started:
            raise AlreadyExists("the exec command has already run")
        command.is_started = True
        try:
            async with self._cluster.client() as client, client.exec(command.start) as session:
                outputs = session.output()
                first = await anext(outputs)  # a refusal can still be an HTTP error
                command.session, command.exit_code = session, first.exit_code
                if options.get("Detach"):
                    return await send_response(Reply(b""), request, reader, writer)
                writer.write(_build_stream_head(request, is_raw=command.start.tty))
                await _relay(command, outputs, request.trailing_data, reader, writer)
        finally:
            command.session = None
            if command.exit_code is None and not options.get("Detach"):
                command.exit_code = _FAILURE_EXIT_CODE  # clients take a missing one for success
        return False


async def _relay(
    command: _Exec,
    outputs: AsyncIterator[ExecOutput],
    early_input: bytes,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
) -> None:
    """Pass input and output on until the command ends."""

    async def write(stream: int, data: bytes | None) -> None:
        if data:
            writer.write(
                data if command.start.tty else _FRAME_HEADER.pack(stream, len(data)) + data
            )
            await writer.drain()

    sending = asyncio.create_task(_send_input(command, early_input, reader))
    try:
        async for output in outputs:
            await write(_STDOUT, output.stdout)
            await write(_STDERR, output.stderr)
            command.exit_code = output.exit_code
    except DrayError as error:
        await write(_STDERR, f"dray: {error}\n".encode())
    finally:
        await cancel_and_wait(sending)


async def _send_input(command: _Exec, early: bytes, reader: asyncio.StreamReader) -> None:
    if (session := command.session) is None or not command.start.stdin:
        return
    with contextlib.suppress(DrayError, OSError):  # the output shows how the command has ended
        data = early or await reader.read(CHUNK_BYTES_MAX)
        while data:
            await session.send(ExecInput(stdin=data[:CHUNK_BYTES_MAX]))
            data = data[CHUNK_BYTES_MAX:] or await reader.read(CHUNK_BYTES_MAX)
        await session.send(ExecInput(stdin_end=True))


async def _resize(command: _Exec, query: dict[str, str]) -> None:
    columns, rows = query.get("w", ""), query.get("h", "")
    if command.session and re.fullmatch(r"[1-9]\d{0,3} [1-9]\d{0,3}", f"{columns} {rows}"):
        await command.session.send(ExecInput(resize=TerminalSize(int(columns), int(rows))))


def _describe(exec_id: str, command: _Exec) -> Reply:
    is_running = command.is_started and command.exit_code is None
    state = {"Running": is_running, "ExitCode": command.exit_code, "Pid": 0}
    return json_reply({"ID": exec_id, "ContainerID": command.container_id, **state})


def _build_stream_head(request: IncomingRequest, *, is_raw: bool) -> bytes:
    """Return the response's head, after which the connection carries the command's streams."""
    upgrade = "101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp"
    status = upgrade if "upgrade" in request.headers else "200 OK"
    kind = "raw" if is_raw else "multiplexed"
    return (
        f"HTTP/1.1 {status}\r\nContent-Type: application/vnd.docker.{kind}-stream\r\n\r\n".encode()
    )


def _is_stopped_task(details: dict[str, Any]) -> bool:
    """Return whether a container may only be left over from before a failover."""
    labels = details.get("Config", {}).get("Labels") or {}
    is_projects = "dray.project" in labels or "com.docker.compose.project" in labels
    return is_projects and not details["State"].get("Running")


def _get_slot(container: TaskContainer) -> SlotKey:
    labels = container.labels
    return SlotKey(labels["dray.project"], labels["dray.service"], int(labels["dray.slot"]))


def _parse_object(body: bytes) -> dict[str, Any]:
    with contextlib.suppress(ValueError, RecursionError):  # refused below
        if isinstance(parsed := json.loads(body or b"{}"), dict):
            return parsed
    raise InvalidRequest("the request's body must be a JSON object")


def _read_strings(config: dict[str, Any], key: str) -> tuple[str, ...]:
    values = config.get(key) or []
    if not isinstance(values, list) or not all(isinstance(value, str) for value in values):
        raise InvalidRequest(f"{key} must be a list of strings")
    return tuple(values)
