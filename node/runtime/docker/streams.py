"""Streams container logs, exec sessions and tar archives from and to the Docker Engine."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import math
import os
import re
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.errors import (
    DrayError,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    PeerMisbehaved,
    Unavailable,
)
from dray.node.runtime.core.exits import signal_number
from dray.node.runtime.docker.client import EngineApiError, EngineClient
from dray.node.runtime.docker.core.answers import parse_rfc3339_ns
from dray.node.runtime.docker.core.create_request import JsonObject
from dray.node.runtime.docker.core.errors import to_single_line
from dray.node.runtime.docker.core.log_rotation import JSON_DRIVER
from dray.node.runtime.docker.http import CHUNK_BYTES_MAX, EngineStream
from dray.node.runtime.docker.log_files import (
    LogExtent,
    LogRecord,
    find_start,
    read_records,
    scan_log,
    search_records,
)
from dray.node.runtime.interface import ExecRequest, LogChunk, LogQuery, LogStream
from dray.node.system.signals import wait_at_most
from dray.utils.backoff import Backoff

_LOG_STREAM_BY_NUMBER: Final = {1: LogStream.STDOUT, 2: LogStream.STDERR}
_LOG_FRAME_BYTES_MAX: Final = 16 * 1024 * 1024  # drivers cut lines at 16 KiB; a sanity check
_LOG_PART_BYTES: Final = 16 * 1024  # Docker cuts a longer line into parts of this size
_TIMESTAMP_LENGTH: Final = 31  # "2006-01-02T15:04:05.000000000Z " as the engine writes it, in UTC
_TIMESTAMP_PATTERN: Final = re.compile(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{9}Z ")
_EXEC_POLL_BACKOFF: Final = Backoff(first_s=0.01, max_s=1.0)
_PATH_STAT_HEADER: Final = "x-docker-container-path-stat"
_RESIZE_RETRY_DELAYS_S: Final = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)


# ---- logs ----------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def open_logs(
    client: EngineClient, container_id: str, query: LogQuery
) -> AsyncIterator[AsyncIterator[LogChunk]]:
    """Yield the lines of a container's output; see `Runtime.logs`."""
    try:
        inspected = await client.call("GET", f"/containers/{container_id}/json")
    except EngineApiError as error:
        if error.status != 404:
            raise
        yield _empty_log()
        return
    is_json = inspected.get("HostConfig", {}).get("LogConfig", {}).get("Type") == JSON_DRIVER
    file = inspected.get("LogPath", "") if is_json else ""
    is_tty = inspected["Config"]["Tty"]
    if file and query.last_lines and query.until_unix_ns is not None and not query.find_lines:
        start_ns = await asyncio.to_thread(find_start, file, query.until_unix_ns, query.last_lines)
        query = replace(query, since_unix_ns=max(query.since_unix_ns or 0, start_ns) or None)
    extent = LogExtent()
    if file and not query.follow:
        extent = await asyncio.to_thread(scan_log, file, query.since_unix_ns or 0, query.tail_lines)
        if query.find_lines and query.tail_lines is None and extent.damage_unix_ns == math.inf:
            batches = search_records(file, query, is_tty=is_tty)
            if await asyncio.to_thread(next, batches, None) is not None:
                yield _split_batches(batches, is_tty=is_tty)
                return
    path = f"/containers/{container_id}/logs"
    async with client.stream("GET", path, query=_build_log_params(query)) as stream:
        if stream.status in (404, 409):  # 409: it is being removed
            yield _empty_log()
        elif stream.status >= 400:
            raise await _read_log_error(stream)
        else:
            lines = read_tty_log(stream) if is_tty else read_multiplexed_log(stream)
            if file:
                lines = _complete_from_file(lines, query, file, extent, is_tty=is_tty)
            yield filter_by_time(lines, query)


async def _complete_from_file(
    lines: AsyncIterator[LogChunk], query: LogQuery, file: str, extent: LogExtent, *, is_tty: bool
) -> AsyncIterator[LogChunk]:
    """Yield the engine's lines up to any damage, then the later ones that its file has.

    At a damaged record the engine stops or skips lines, with or without an error frame. When it
    follows, 20.10 also drops what a container writes as it exits.
    """
    at_ns, count = query.since_unix_ns or 0, 0  # the parts of a long line have the same time
    try:
        async for line in lines:
            if line.unix_ns >= extent.damage_unix_ns:
                break
            if line.unix_ns > at_ns:
                at_ns, count = line.unix_ns, 1
            elif line.unix_ns == at_ns:
                count += 1
            yield line
    except PeerMisbehaved:
        if extent.end_unix_ns <= at_ns:
            raise
    if extent.end_unix_ns <= at_ns and not query.follow:
        return
    parts_to_skip = count if query.tail_lines is None else math.inf  # a tail may start among them
    batches = read_records(file, at_ns, None if count else query.tail_lines)
    while (batch := await asyncio.to_thread(next, batches, None)) is not None:
        for record in batch:
            parts_to_skip -= record.unix_ns == at_ns
            if record.unix_ns > at_ns or (record.unix_ns == at_ns and parts_to_skip < 0):
                for chunk in _split_record(record, is_tty=is_tty):
                    yield chunk


async def _split_batches(
    batches: Iterator[list[LogRecord]], *, is_tty: bool
) -> AsyncIterator[LogChunk]:
    while (batch := await asyncio.to_thread(next, batches, None)) is not None:
        for record in batch:
            for chunk in _split_record(record, is_tty=is_tty):
                yield chunk


def _split_record(record: LogRecord, *, is_tty: bool) -> Iterator[LogChunk]:
    data = _remove_carriage_return(record.data) if is_tty else record.data
    for chunk in _split_line(record.stream, record.unix_ns, data):
        yield replace(chunk, follows_damage=True) if record.follows_damage else chunk


async def _empty_log() -> AsyncIterator[LogChunk]:
    """Yield nothing."""
    chunks: tuple[LogChunk, ...] = ()
    for chunk in chunks:
        yield chunk


async def _read_log_error(stream: EngineStream) -> DrayError:
    text = to_single_line(await stream.read_error_message())
    if "does not support reading" in text or "logging driver" in text:
        return FailedPrecondition(text, hint="read the output where the logging driver sends it")
    return Unavailable(text)


def _build_log_params(query: LogQuery) -> dict[str, str]:
    fields = {"stdout": "1", "stderr": "1", "timestamps": "1", "follow": str(int(query.follow))}
    if query.since_unix_ns is not None:
        fields["since"] = _format_unix_seconds(query.since_unix_ns)
    if query.until_unix_ns is not None:
        fields["until"] = _format_unix_seconds(query.until_unix_ns)
    if query.tail_lines is not None:
        fields["tail"] = str(query.tail_lines)
    return fields


def _format_unix_seconds(unix_ns: int) -> str:
    return f"{unix_ns // 1_000_000_000}.{unix_ns % 1_000_000_000:09d}"


async def filter_by_time(
    lines: AsyncIterator[LogChunk], query: LogQuery
) -> AsyncIterator[LogChunk]:
    """Yield the lines after `since`: the engine also sends those with exactly that time."""
    since_ns, until_ns = query.since_unix_ns, query.until_unix_ns
    async for line in lines:
        if until_ns is not None and line.unix_ns > until_ns:
            return
        if since_ns is None or line.unix_ns > since_ns:
            yield line


async def read_multiplexed_log(stream: EngineStream) -> AsyncIterator[LogChunk]:
    """Yield the output of a container without a terminal: a frame has a line, or a part of one."""
    while (head := await stream.read_frame_header()) is not None:
        number, length = head
        if length > _LOG_FRAME_BYTES_MAX or number not in _LOG_STREAM_BY_NUMBER:
            raise PeerMisbehaved(f"the Docker Engine sent a log frame ({number}, {length} bytes)")
        frame = await stream.read_exactly(length)
        for chunk in _split_log_message(_LOG_STREAM_BY_NUMBER[number], frame):
            yield chunk


async def read_tty_log(stream: EngineStream) -> AsyncIterator[LogChunk]:
    """Yield the output of a container with a terminal: plain text without frames.

    A line ends with a newline, or is cut by Docker after 16 KiB; then the next part's time follows.
    """
    while stamp := await stream.read_exactly(_TIMESTAMP_LENGTH):
        data = await stream.read_line_up_to(_LOG_PART_BYTES)
        if not data.endswith(b"\n"):
            following = await stream.peek(_TIMESTAMP_LENGTH)
            if following and not _TIMESTAMP_PATTERN.match(following):
                data += await stream.read_line()
        for chunk in _split_log_message(LogStream.STDOUT, stamp + _remove_carriage_return(data)):
            yield chunk


def _remove_carriage_return(data: bytes) -> bytes:
    """Remove the carriage return with which a terminal ends a line."""
    return data.removesuffix(b"\n").removesuffix(b"\r") + (b"\n" if data.endswith(b"\n") else b"")


def _split_log_message(origin: LogStream, message: bytes) -> list[LogChunk]:
    """Return a message of the log in chunks of at most 64 KiB."""
    stamp, _, data = message.partition(b" ")
    unix_ns = parse_rfc3339_ns(stamp.decode("ascii", "replace"))
    if unix_ns is None:
        raise PeerMisbehaved("the Docker Engine sent a log line without its time")
    return _split_line(origin, unix_ns, data)


def _split_line(origin: LogStream, unix_ns: int, data: bytes) -> list[LogChunk]:
    is_whole = data.endswith(b"\n")
    data = data.removesuffix(b"\n")
    parts = [data[i : i + CHUNK_BYTES_MAX] for i in range(0, len(data), CHUNK_BYTES_MAX)] or [b""]
    chunks = [LogChunk(origin, unix_ns, part, partial=True) for part in parts[:-1]]
    return [*chunks, LogChunk(origin, unix_ns, parts[-1], partial=not is_whole)]


# ---- exec ----------------------------------------------------------------------------------------


async def read_output(stream: EngineStream, *, tty: bool) -> AsyncIterator[tuple[LogStream, bytes]]:
    """Yield a process's output, which is multiplexed unless it has a terminal."""
    if tty:
        while piece := await stream.read():
            yield LogStream.STDOUT, piece
    else:
        while (head := await stream.read_frame_header()) is not None:
            number, remaining = head
            while remaining > 0 and (piece := await stream.read(min(remaining, CHUNK_BYTES_MAX))):
                remaining -= len(piece)
                yield _LOG_STREAM_BY_NUMBER.get(number, LogStream.STDERR), piece


class DockerExec:
    """A command that runs inside a container; an `ExecSession`."""

    def __init__(
        self, client: EngineClient, stream: EngineStream, exec_id: str, *, tty: bool
    ) -> None:
        self._client = client
        self._stream = stream
        self._exec_id = exec_id
        self._tty = tty
        self._output_ended = asyncio.Event()

    async def output(self) -> AsyncIterator[tuple[LogStream, bytes]]:
        """Yield output as it comes, in order, until the command ends."""
        async for piece in read_output(self._stream, tty=self._tty):
            yield piece
        self._output_ended.set()

    async def write(self, data: bytes) -> None:
        """Send input; waits while the command does not read."""
        assert len(data) <= CHUNK_BYTES_MAX, "at most 64 KiB a call"
        await self._stream.write(data)

    async def close_input(self) -> None:
        """Tell the command that there is no more input."""
        self._stream.write_eof()

    async def resize(self, columns: int, rows: int) -> None:
        """Set the size of the terminal; no error if the command has ended."""
        size = {"h": str(rows), "w": str(columns)}
        for delay_s in _RESIZE_RETRY_DELAYS_S:
            try:
                await self._client.call("POST", f"/exec/{self._exec_id}/resize", query=size)
            except EngineApiError, Unavailable:
                # The engine refuses until the command runs, shortly after the start's response.
                if await self._poll_exit_code() is not None:
                    return
            else:
                return
            await asyncio.sleep(delay_s)

    async def exit_code(self) -> int:
        """Return the exit status; waits for the end."""
        delay_s = _EXEC_POLL_BACKOFF.first_s
        while (status := await self._poll_exit_code()) is None:
            if self._output_ended.is_set():
                # The engine sets the status shortly after the output's end.
                await asyncio.sleep(delay_s)
            elif await wait_at_most(self._output_ended.wait(), delay_s):
                delay_s = _EXEC_POLL_BACKOFF.first_s
            delay_s = _EXEC_POLL_BACKOFF.step_after_s(delay_s)
        return status

    async def send_signal(self, signal: str) -> None:
        """Send a signal to the command's process, as the engine sees it."""
        number = signal_number(signal)
        details = await self._client.call("GET", f"/exec/{self._exec_id}/json")
        pid = int(details.get("Pid") or 0)
        if details["Running"] and pid > 0:
            await asyncio.to_thread(
                _signal_container_process, pid, number, str(details["ContainerID"])
            )

    async def _poll_exit_code(self) -> int | None:
        try:
            details = await self._client.call("GET", f"/exec/{self._exec_id}/json")
        except EngineApiError as err:
            if err.status != 404:
                raise
            raise NotFound("the container of this command is gone") from err
        code = details["ExitCode"]
        return None if details["Running"] or code is None else int(code)


def _signal_container_process(pid: int, number: int, container_id: str) -> None:
    """Send a signal to a process of a container.

    The engine may run in another PID namespace, so the process' control group is checked first.
    """
    try:
        groups = Path(f"/proc/{pid}/cgroup").read_text(encoding="ascii", errors="replace")
        if container_id not in groups:
            raise FailedPrecondition(
                "the command's process cannot be reached from the node's daemon",
                hint="run the daemon in the PID namespace of the Docker Engine",
            )
        os.kill(pid, number)
    except FileNotFoundError, ProcessLookupError:
        return  # it has ended


@contextlib.asynccontextmanager
async def open_exec(
    client: EngineClient, container_id: str, request: ExecRequest
) -> AsyncIterator[DockerExec]:
    """Run a command inside a container; see `Runtime.exec`."""
    exec_id = await _create_exec(client, container_id, request)
    async with client.stream(
        "POST",
        f"/exec/{exec_id}/start",
        body={"Detach": False, "Tty": request.tty},
        headers={"Connection": "Upgrade", "Upgrade": "tcp"},
    ) as stream:
        if stream.status >= 400:
            text = to_single_line(await stream.read_error_message())
            raise NotFound(text) if stream.status in (404, 409) else Unavailable(text)
        session = DockerExec(client, stream, exec_id, tty=request.tty)
        if request.tty and request.terminal_size is not None:
            await session.resize(*request.terminal_size)
        yield session


async def _create_exec(client: EngineClient, container_id: str, request: ExecRequest) -> str:
    body: JsonObject = {
        "Cmd": request.command,
        "Env": [f"{name}={value}" for name, value in request.environment],
        "User": request.user,
        "WorkingDir": request.working_dir,
        "Tty": request.tty,
        "Privileged": request.privileged,
        "AttachStdin": request.stdin,
        "AttachStdout": True,
        "AttachStderr": True,
    }
    try:
        created = await client.call("POST", f"/containers/{container_id}/exec", body=body)
    except EngineApiError as err:
        text = to_single_line(err.message)
        raise (NotFound if err.status in (404, 409) else InvalidRequest)(text) from err
    return str(created["Id"])


# ---- archives ------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def open_archive(
    client: EngineClient, container_id: str, path: str, *, follow_link: bool
) -> AsyncIterator[AsyncIterator[bytes]]:
    """Yield a path of a container as a tar stream; see `Runtime.read_archive`."""
    target = f"/containers/{container_id}/archive"
    if follow_link:
        async with client.stream("HEAD", target, query={"path": path}) as stream:
            path = _parse_link_target(stream.headers.get(_PATH_STAT_HEADER, "")) or path
    async with client.stream("GET", target, query={"path": path}) as stream:
        if stream.status >= 400:
            text = to_single_line(await stream.read_error_message())
            if stream.status == 404:
                raise await _explain_not_found(client, target, path, text)
            raise Unavailable(text)
        yield stream.iter_body()


async def _explain_not_found(client: EngineClient, target: str, path: str, text: str) -> DrayError:
    """Return the error for status 404, without the container's id that Docker names.

    Docker denies every path, even the root, if it cannot mount something into the container.
    """
    if not text.startswith("Could not find the file "):
        return NotFound(text)
    async with client.stream("HEAD", target, query={"path": "/"}) as root:
        if root.status != 404:
            return NotFound(f"there is no {path} in the container")
    return FailedPrecondition(
        "Docker cannot open the container's files, because the source of a mount is missing",
        hint="restore that path on its node; `docker inspect` lists the mounts",
    )


def _parse_link_target(stat: str) -> str:
    """Return the target of a symbolic link, resolved by the engine; empty: the path is no link."""
    try:
        path_stat = json.loads(base64.b64decode(stat, validate=True))
    except ValueError:
        return ""  # there is no such path, which reading it reports
    return str(path_stat.get("linkTarget") or "") if isinstance(path_stat, dict) else ""


async def send_archive(
    client: EngineClient, container_id: str, path: str, chunks: AsyncIterator[bytes], *, chown: bool
) -> None:
    """Unpack a tar stream into a directory of a container; see `Runtime.write_archive`."""
    owner = {"copyUIDGID": "true"} if chown else {}
    async with client.stream(
        "PUT",
        f"/containers/{container_id}/archive",
        # Without it the engine removes a directory, with all its files, for a file of that name.
        query={"path": path, "noOverwriteDirNonDir": "true", **owner},
        headers={"Content-Type": "application/x-tar"},
        upload=chunks,
    ) as stream:
        if stream.status < 400:
            return
        text = to_single_line(await stream.read_error_message())
        if stream.status == 404:
            target = f"/containers/{container_id}/archive"
            raise await _explain_not_found(client, target, path, text)
        if "cannot overwrite" in text:
            raise FailedPrecondition(
                text, hint="a copy never replaces a directory with a file, or the reverse"
            )
        if "not a directory" in text:
            raise NotFound(text)
        if stream.status == 403 or "read-only" in text:
            raise FailedPrecondition(text, hint="the target is read-only: use a volume")
        raise InvalidRequest(text)
