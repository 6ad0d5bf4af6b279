"""Runs restic's commands on one repository, and handles the locks of other restic processes."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import errno
import json
import os
import re
import shutil
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final

from dray.clock import SystemClock
from dray.errors import DrayError, FailedPrecondition
from dray.machine.os_release import describe_remedy
from dray.restic.access import Invocation, RepositoryAccess, prepare_invocation
from dray.restic.failures import Failure, build_error, has_failure
from dray.restic.location import parse_location, parse_sftp_server
from dray.restic.output import Output, Progress
from dray.restic.process import Command, find_program, run_command

LOCK_RETRY_DELAYS_S: Final = (0.0, 5.0, 10.0, 15.0)
_VERSION_MIN: Final = (0, 14)
_STALE_LOCK_AGE_S: Final = 1_800  # restic's; it refreshes a live lock every 5 minutes
_INSPECTED_LOCKS_MAX: Final = 32
_FILE_SYSTEM_TIMEOUT_S: Final = 60.0
_INCOMPLETE_STATUS: Final = 3
_PACK_BYTES: Final = 16 * 2**20  # restic assembles packs of this size in the work directory


@dataclass(frozen=True, slots=True)
class Call:
    """One command of restic.

    Attributes:
        arguments: The command with its own options.
        password: Replaces the password of the repository's access.
        new_password: For `key add`.
        directory: The working directory.
        stdin: A file to read from its start, or a socket.
        stdout: Gets standard output.
        held: A socket that restic keeps open.
        collects_output: Keep standard output instead of parsing it as messages.
        on_progress: Receives the progress that restic reports.
        on_written: Receives the number of bytes that restic has written.
        may_change: Files may vanish during the backup.
        on_output: Receives the output object before restic starts, to inspect after a failure.
        on_line: Receives each line of both streams.
        cache_directory: Replaces the cache in the work directory.
    """

    arguments: Sequence[str]
    password: str | None = dataclasses.field(default=None, repr=False)
    new_password: str = dataclasses.field(default="", repr=False)
    directory: str = "/"
    stdin: IO[bytes] | socket.socket | None = None
    stdout: IO[bytes] | socket.socket | None = None
    held: socket.socket | None = None
    collects_output: bool = False
    on_progress: Progress | None = None
    on_written: Callable[[int], None] | None = None
    may_change: bool = False
    on_output: Callable[[Output], None] | None = None
    on_line: Callable[[str], None] | None = None
    cache_directory: str = ""


class Runner:
    """Runs restic with a repository's credentials, and raises a `DrayError` if it fails."""

    def __init__(self, access: RepositoryAccess, work_directory: Path) -> None:
        """Check the URL; nothing runs yet."""
        self.access = access
        self.location = parse_location(access.url)
        self.work_directory = work_directory.absolute()
        self._program: tuple[str, ...] = ()
        self._version = (0, 0)

    def build_error(self, failure: Failure, line: str) -> DrayError:
        """Return the error for a failure on this repository."""
        return build_error(failure, line, self.access.url, self.location.kind)

    async def read_version(self) -> tuple[int, int]:
        """Return restic's major and minor version, after checking that it is recent enough."""
        if self._program:
            return self._version
        if not (program := await asyncio.to_thread(find_program, "restic")):
            raise self.build_error(Failure.NOT_INSTALLED, "restic is not installed on this node")
        output = Output()
        await self._execute(Command((*program, "version"), {}, collects_output=True), output)
        match = re.match(rb"restic (\d+)\.(\d+)", output.data)
        if match is None or (version := (int(match[1]), int(match[2]))) < _VERSION_MIN:
            problem = f"{match[0].decode()} is too old" if match else "`restic version` fails"
            raise self.build_error(Failure.NOT_INSTALLED, f"{problem} on this node")
        self._program, self._version = program, version
        return version

    async def run(self, call: Call) -> Output:
        """Run a command; if the repository is locked, remove stale locks and retry for a while."""
        for delay_s in LOCK_RETRY_DELAYS_S:
            try:
                return await self.run_once(call)
            except DrayError as error:
                if not has_failure(error, Failure.LOCKED):
                    raise
            await asyncio.sleep(delay_s)
            await self._remove_stale_locks()
        return await self.run_once(call)

    async def run_once(self, call: Call) -> Output:
        """Run a command without retries."""
        await self.read_version()
        access = self.access
        if call.password is not None:
            access = dataclasses.replace(access, password=call.password)
        cache_directory = call.cache_directory or str(self.work_directory / "cache")
        output = Output(
            (access.password, call.new_password, access.s3_access_key, access.s3_secret_key),
            (cache_directory, str(self.work_directory / "tmp")),
            call.on_progress,
            may_change=call.may_change,
            on_line=call.on_line,
        )
        if call.on_output is not None:
            call.on_output(output)
        invocation = await self._prepare(access)
        with invocation.files:
            argv = [*self._program, *invocation.options, f"--cache-dir={cache_directory}"]
            argv += call.arguments
            if call.new_password:
                path = await asyncio.to_thread(invocation.share_secret, call.new_password)
                argv.append(f"--new-password-file={path}")
            # A retry can reuse a socket, since restic reads nothing before it has its lock.
            if call.stdin is not None and not isinstance(call.stdin, socket.socket):
                await asyncio.to_thread(call.stdin.seek, 0)
            command = Command(
                argv,
                invocation.environment,
                call.directory,
                call.stdin,
                call.collects_output,
                call.on_written,
                call.stdout,
                call.held,
            )
            status = await self._execute(command, output)
            if status != 0 and invocation.ssh_log:
                log = await asyncio.to_thread(Path(invocation.ssh_log).read_bytes)
                for line in log.decode(errors="replace").splitlines():
                    output.add_line(line, 0.0, is_error=True)
        await self._raise_if_failed(call, status, output)
        return output

    async def _raise_if_failed(self, call: Call, status: int | None, output: Output) -> None:
        if output.unexplained_paths:
            paths = output.unexplained_paths
            if path := await self.call_file_system(_find_existing_path, call.directory, paths):
                output.add_unreadable_file(path, "")
        is_complete = status == 0 or (status == _INCOMPLETE_STATUS and output.has_vanished_files)
        if is_complete and output.abort is None:
            return
        # `forget` has the same status for a snapshot that it could not remove.
        if status == _INCOMPLETE_STATUS and "backup" in call.arguments and not output.file_error:
            output.add_unreadable_file("restic did not name it", "")
        failure, line = output.find_failure()
        if failure is Failure.UNREADABLE and output.is_file_error_vague:
            # 0.14 blames the file that it was reading when it could not write a pack.
            usage = await self.call_file_system(shutil.disk_usage, self.work_directory)
            if usage.free < _PACK_BYTES:
                failure, line = Failure.LOCAL_DISK_FULL, str(self.work_directory)
        raise self.build_error(failure, line or f"exit status {status}")

    async def read_json(self, *arguments: str, cache_directory: str = "") -> tuple[Any, Output]:
        """Run a command that takes no lock, and return the JSON value that it prints."""
        call = Call(("--no-lock", "--json", *arguments), collects_output=True)
        output = await self.run_once(dataclasses.replace(call, cache_directory=cache_directory))
        try:
            return await asyncio.to_thread(json.loads, output.data), output
        except ValueError:
            raise self.build_error(Failure.OTHER, f"`{arguments[0]}` printed no JSON") from None

    async def list_sftp_directory(self) -> list[str]:
        """Return the names in the directory of an SFTP target; none if it cannot be listed."""
        if not (program := await asyncio.to_thread(find_program, "sftp")):
            remedy = await asyncio.to_thread(describe_remedy, "sftp")
            raise FailedPrecondition("sftp is not installed", hint=remedy)
        server, output = parse_sftp_server(self.access.url), Output()
        path = server.path if server.path.startswith("/") else f"./{server.path}"
        invocation = await self._prepare(self.access)
        with invocation.files:
            batch = await asyncio.to_thread(invocation.share_secret, f'@cd "{path}"\n@ls -1a')
            argv = (*program, *invocation.ssh_options, "-b", batch, "--", f"[{server.host}]")
            await self._execute(Command(argv, invocation.environment, collects_output=True), output)
        if output.abort is not None:
            raise self.build_error(*output.abort)
        names = output.data.decode(errors="replace").splitlines()
        return [name for name in names if name not in {".", ".."}]

    async def call_file_system[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Call a blocking function in a thread, with a timeout for hung network mounts."""
        try:
            async with asyncio.timeout(_FILE_SYSTEM_TIMEOUT_S):
                return await asyncio.to_thread(function, *arguments)
        except TimeoutError:
            raise self.build_error(Failure.STALLED, "a file system does not respond") from None
        except OSError as error:
            is_full = error.errno in {errno.ENOSPC, errno.EDQUOT}
            line = f"{error.filename or self.work_directory}: {error.strerror}"
            if is_full:
                raise self.build_error(Failure.LOCAL_DISK_FULL, line) from None
            raise FailedPrecondition(f"cannot use {line}") from None

    async def _prepare(self, access: RepositoryAccess) -> Invocation:
        preparing = asyncio.ensure_future(
            self.call_file_system(prepare_invocation, access, self.location, self.work_directory)
        )
        try:
            return await asyncio.shield(preparing)
        except asyncio.CancelledError:  # the thread goes on, and opens files
            with contextlib.suppress(DrayError):  # a failed preparation leaves no files to close
                (await preparing).files.close()
            raise

    async def _execute(self, command: Command, output: Output) -> int | None:
        try:
            return await run_command(command, output)
        except OSError as error:
            raise self.build_error(Failure.OTHER, str(error)) from error

    async def _remove_stale_locks(self) -> None:
        """Run `restic unlock`, unless that could signal an unrelated process.

        It probes the holder of each recent lock of this host with SIGHUP. After a reboot, that
        process id may belong to a program that SIGHUP ends.
        """
        listing = await self.run_once(Call(("--no-lock", "list", "locks"), collects_output=True))
        lock_ids = re.findall(rb"[0-9a-f]{64}", listing.data)
        for lock_id in lock_ids[:_INSPECTED_LOCKS_MAX]:
            with contextlib.suppress(DrayError):  # it was released meanwhile
                lock, _ = await self.read_json("cat", "lock", lock_id.decode())
                if await asyncio.to_thread(_is_process_id_reused, lock):
                    return
        outputs: list[Output] = []
        try:
            if lock_ids:
                await self.run_once(Call(("unlock",), on_output=outputs.append))
        except DrayError:
            if not any(output.has_left_lock for output in outputs):
                raise
            raise self.build_error(Failure.DELETION_FORBIDDEN, "not even a lock") from None


def _find_existing_path(directory: str, paths: Sequence[str]) -> str:
    """Return the first path that is not known to be missing, or an empty string."""
    for path in paths:
        try:
            os.lstat(os.path.join(directory, path))
        except FileNotFoundError:
            continue
        except OSError:  # it may exist
            pass
        return path
    return ""


def _is_process_id_reused(lock: dict[str, Any]) -> bool:
    try:
        age_s = SystemClock().unix_s() - datetime.datetime.fromisoformat(lock["time"]).timestamp()
        if age_s > _STALE_LOCK_AGE_S or lock["hostname"] != socket.gethostname():
            return False
        return "restic" not in Path(f"/proc/{int(lock['pid'])}/comm").read_text(errors="replace")
    except OSError, KeyError, ValueError:  # in doubt, the lock stays
        return False
