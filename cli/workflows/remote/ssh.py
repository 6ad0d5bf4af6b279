"""Runs the steps of host.sh as root on another host, through the system's ssh and sudo.

ssh's configuration decides how a host is reached and trusted. Scripts, tokens and sudo's password
travel on standard input, so they are in no process's arguments.
"""

from __future__ import annotations

import asyncio
import base64
import collections
import contextlib
import functools
import os
import re
import shlex
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from importlib import resources
from pathlib import Path
from typing import Final

from dray.errors import DrayError, FailedPrecondition, Unavailable, UsageError
from dray.utils.processes import start_process
from dray.utils.programs import PIPE, STDOUT

STEP_TIMEOUT_S: Final = 2 * 3600.0  # a slow uplink needs long for a bundle
LOGIN_TIMEOUT_S: Final = 600.0  # includes the user's answers to ssh's questions
_SSH_FAILED: Final = 255
_NOT_FOUND: Final = 127
_CHUNK_BYTES: Final = 2**16
_LINES_KEPT_MAX: Final = 200
_LINES_SHOWN_MAX: Final = 20
_DESTINATION: Final = re.compile(
    r"(?P<url>ssh://)?(?:\w[\w.@+-]{0,127}@)?(?P<host>[\w:\[][\w.:%\[\]-]{0,254})", re.ASCII
)
# These are on one line and without backslashes, so that any login shell passes them on.
_GREETING: Final = "sh -c 'echo; echo dray-ready $(id -u) $SSH_CONNECTION; exec cat'"
_RUN_INPUT: Final = """sh -c 'read -r s && eval "$(printf %s "$s" | base64 -d)"'"""
_BEGIN: Final = "dray-step-begins"  # what precedes this line comes from login scripts
_OPTIONS: Final = ("-T", "-oRemoteCommand=none", "-oClearAllForwardings=yes", "-oControlPersist=no")
# Used where the user's configuration has ssh's default, which waits for ever.
_TIMEOUTS: Final = {
    ("connecttimeout", "none"): ("-oConnectTimeout=30",),
    ("serveraliveinterval", "0"): ("-oServerAliveInterval=15", "-oServerAliveCountMax=4"),
}


def validate_destination(text: str) -> None:
    """Refuse what is not `[USER@]HOST` or `ssh://[USER@]HOST[:PORT]`.

    Raises:
        UsageError: It is something else, such as an option of ssh.
    """
    match = _DESTINATION.fullmatch(text)
    if match is None or (not match["url"] and match["host"].count(":") == 1):
        raise UsageError(
            f"{text[:80]!r} is not an ssh destination",
            hint="write [USER@]HOST, or ssh://[USER@]HOST:PORT",
        )


@functools.cache
def read_steps() -> str:
    """Return host.sh; blocks."""
    return resources.files(__package__).joinpath("host.sh").read_text("utf-8")


@dataclass(frozen=True, slots=True)
class _Result:
    status: int
    lines: tuple[str, ...]

    @property
    def tail(self) -> str:
        return "\n".join(self.lines[-_LINES_SHOWN_MAX:])


class SshSession:
    """One connection, which all steps on a host share, so that ssh asks its questions once.

    Attributes:
        destination: The host, as the user named it.
        hostname: The name or address that ssh's configuration resolves it to.
        is_direct: ssh connects to port 22 of `hostname`, without a jump host.
        client_address: Where the host sees the connection come from.
        server_address: The host's own address at which it arrives.
    """

    def __init__(self, destination: str, control_socket: Path) -> None:
        """Prepare without connecting; the socket's directory must be private."""
        validate_destination(destination)
        self.destination = destination
        self.hostname = self.client_address = self.server_address = ""
        self.is_direct = False
        self._options = [*_OPTIONS, "-S", str(control_socket)]
        self._master: asyncio.subprocess.Process | None = None
        self._is_root = False
        self._sudo = ""
        self._password_line = b""

    async def connect(self, *, is_interactive: bool) -> None:
        """Log in; ssh may ask about host keys and passwords only if `is_interactive`.

        Raises:
            Unavailable: ssh failed.
        """
        await self._read_configuration()
        batch = () if is_interactive else ("-oBatchMode=yes",)
        self._master = await self._spawn(("-oControlMaster=yes", *batch), _GREETING)
        lines: collections.deque[str] = collections.deque(maxlen=_LINES_SHOWN_MAX)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LOGIN_TIMEOUT_S):
                async for line in _read_lines(self._master):
                    if line.startswith("dray-ready "):
                        _, user_id, client, _, server, *_ = [*line.split(), "", "", "", ""]
                        self._is_root = user_id == "0"
                        self.client_address, self.server_address = client, server
                        return
                    lines.append(line)
        raise self._explain_login_failure(lines)

    async def become_root(self, ask_password: Callable[[], str] | None) -> None:
        """Find out how to run commands as root; `ask_password` is None without a terminal.

        Raises:
            FailedPrecondition: sudo is missing or refuses.
        """
        if self._is_root:
            return
        self._sudo = "sudo -k -n "
        result = await self._execute(f"{self._sudo}sh -c :", b"")
        hint = "log in as root, or as a user who may use sudo"
        if result.status == _NOT_FOUND:
            raise FailedPrecondition("the user is not root, and sudo is not installed", hint=hint)
        if result.status and "must have a tty" in result.tail:
            raise FailedPrecondition(
                "sudo requires a terminal",
                hint="remove `requiretty` from sudoers, or log in as root",
            )
        if result.status and ask_password is None:
            hint += " without a password; on a terminal, dray asks for the password"
        elif result.status and ask_password is not None:
            self._sudo = "sudo -k -S -p '' "
            self._password_line = f"{ask_password()}\n".encode()
            result = await self._execute(f"{self._sudo}sh -c :", self._password_line)
        if result.status:
            raise FailedPrecondition(f"sudo refuses: {' '.join(result.lines[-3:])}", hint=hint)

    async def run(
        self,
        script: str,
        *,
        upload: Path | None = None,
        report: Callable[[str], None] | None = None,
    ) -> tuple[str, ...]:
        """Run calls of host.sh's functions as root, and return the last lines of their output.

        Args:
            upload: A file for their standard input.
            report: Gets each line at once.

        Raises:
            FailedPrecondition: The script failed.
            Unavailable: The connection was lost.
        """
        steps = await asyncio.to_thread(read_steps)
        encoded = base64.b64encode(f"exec 2>&1; echo; echo {_BEGIN}\n{steps}\n{script}\n".encode())
        head = self._password_line + encoded + b"\n"
        lines: collections.deque[str] = collections.deque(maxlen=_LINES_KEPT_MAX)
        has_begun = False

        def receive(line: str) -> None:
            nonlocal has_begun
            if has_begun:
                lines.append(line)
                if report is not None:
                    report(line)
            has_begun = has_begun or line == _BEGIN

        # Only login scripts, sudo and ssh write to standard error, at no fixed place in the output.
        with await asyncio.to_thread(tempfile.TemporaryFile, buffering=0) as errors:
            command = self._sudo + _RUN_INPUT
            result = await self._execute(command, head, upload, receive, errors.fileno())
            if not has_begun:
                text = await asyncio.to_thread(os.pread, errors.fileno(), _CHUNK_BYTES, 0)
                reason = text.decode(errors="replace").strip()
                raise FailedPrecondition(f"a step has not started: {reason or result.tail}")
        if result.status:
            tail = _Result(result.status, tuple(lines)).tail
            raise FailedPrecondition(tail or f"a step exited with {result.status}")
        return tuple(lines)

    async def close(self) -> None:
        """Disconnect. A step that has begun to change the host continues there."""
        if self._master is not None:
            await _stop(self._master)

    async def _read_configuration(self) -> None:
        result = await _collect(await self._spawn(("-G",)), b"", None, None)
        if result.status:
            raise Unavailable(result.tail, hint="check ~/.ssh/config")
        settings = dict(line.partition(" ")[::2] for line in result.lines)
        self.hostname = settings.get("hostname", "")
        is_proxied = "proxyjump" in settings or "proxycommand" in settings
        self.is_direct = not is_proxied and settings.get("port") == "22"
        for (name, default), options in _TIMEOUTS.items():
            if settings.get(name, default) == default:
                self._options += options

    async def _execute(
        self,
        command: str,
        head: bytes,
        upload: Path | None = None,
        report: Callable[[str], None] | None = None,
        stderr: int = STDOUT,
    ) -> _Result:
        options = ("-oControlMaster=no", "-oBatchMode=yes")
        process = await self._spawn(options, command, stderr=stderr)
        result = await _collect(process, head, upload, report)
        if result.status == _SSH_FAILED or result.status < 0:
            raise Unavailable(
                "the ssh connection was lost; the host finishes or undoes its current step",
                hint="run this command again",
            )
        return result

    async def _spawn(
        self, options: Sequence[str], *command: str, stderr: int = STDOUT
    ) -> asyncio.subprocess.Process:
        argv = ("ssh", *self._options, *options, "--", self.destination, *command)
        try:
            return await start_process(argv, stdin=PIPE, stdout=PIPE, stderr=stderr)
        except FileNotFoundError as error:
            raise Unavailable("ssh is not installed here", hint="install OpenSSH") from error

    def _explain_login_failure(self, lines: Sequence[str]) -> DrayError:
        text, login = "\n".join(lines), f"`ssh {shlex.quote(self.destination)}`"
        if "HOST IDENTIFICATION HAS CHANGED" in text:
            return Unavailable(
                "its host key is not the known one: it was reinstalled, or another host responds",
                hint=f"{login} shows the new fingerprint, and how to remove the old key",
            )
        if "Host key verification failed" in text:
            return Unavailable(
                "its host key is unknown", hint=f"run {login} once, and check the fingerprint"
            )
        reason = " ".join(list(lines)[-3:]) or "no response"
        return Unavailable(f"ssh cannot log in: {reason}", hint=f"{login} must work first")


async def _collect(
    process: asyncio.subprocess.Process,
    head: bytes,
    upload: Path | None,
    report: Callable[[str], None] | None,
) -> _Result:
    """Feed a process, and wait until it exits."""
    lines: collections.deque[str] = collections.deque(maxlen=_LINES_KEPT_MAX)
    feeder = asyncio.create_task(_feed(process, head, upload))
    try:
        async with asyncio.timeout(STEP_TIMEOUT_S):
            async for line in _read_lines(process):
                lines.append(line)
                if report is not None:
                    report(line)
            return _Result(await process.wait(), tuple(lines))
    except TimeoutError:
        raise Unavailable(f"a step has not finished in {STEP_TIMEOUT_S / 3600:.0f} h") from None
    finally:
        feeder.cancel()
        await _stop(process)
        with contextlib.suppress(asyncio.CancelledError):
            await feeder


async def _feed(process: asyncio.subprocess.Process, head: bytes, upload: Path | None) -> None:
    assert process.stdin is not None
    with contextlib.closing(process.stdin), contextlib.suppress(ConnectionError):  # it has failed
        process.stdin.write(head)
        if upload is not None:
            with await asyncio.to_thread(upload.open, "rb") as file:
                while chunk := await asyncio.to_thread(file.read, 16 * _CHUNK_BYTES):
                    process.stdin.write(chunk)
                    await process.stdin.drain()
        await process.stdin.drain()


async def _read_lines(process: asyncio.subprocess.Process) -> AsyncIterator[str]:
    """Yield the lines that are not empty; very long ones in pieces."""
    assert process.stdout is not None
    rest = b""
    while chunk := await process.stdout.read(_CHUNK_BYTES):
        *lines, rest = (rest + chunk).split(b"\n")
        if len(rest) > _CHUNK_BYTES:
            lines, rest = [*lines, rest], b""
        for line in filter(bytes.strip, lines):
            yield line.decode(errors="replace").rstrip()
    if rest.strip():
        yield rest.decode(errors="replace").rstrip()


async def _stop(process: asyncio.subprocess.Process) -> None:
    assert process.stdin is not None
    process.stdin.close()
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
    await process.wait()
    with contextlib.suppress(ConnectionError):  # or asyncio logs it
        await process.stdin.wait_closed()
