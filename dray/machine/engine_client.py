"""Calls a Docker Engine through the `docker` SDK, for the CLI and host management.

The SDK builds the requests and parses the responses. This module opens its connections, so that a
cancelled call ends at once and no socket stays open, and turns its exceptions into DrayErrors.
Importing the SDK is slow: commands import this module only when they need an engine.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import socket
import tempfile
import threading
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, Final, TypeAlias

import requests  # noqa: TID251 - the docker SDK is built on it
from docker import APIClient
from docker.auth import AuthConfig
from docker.constants import MINIMUM_DOCKER_API_VERSION
from docker.errors import APIError, DockerException, create_api_error_from_http_exception
from docker.transport.unixconn import UnixHTTPAdapter, UnixHTTPConnection, UnixHTTPConnectionPool
from docker.utils.config import load_general_config

from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition, PeerMisbehaved, Unavailable
from dray.utils.programs import start_program, stop_program, wait_for_exit

MAX_RESPONSE_BYTES: Final = 64 * 1024 * 1024  # not for streams
_READ_CHUNK_BYTES: Final = 65_536
_MAX_STDERR_BYTES: Final = 2_000
_COMMAND_EXIT_TIMEOUT_S: Final = 1.0  # for the docker command to print why it failed


Dialer: TypeAlias = Callable[[], AbstractContextManager[socket.socket]]
"""Opens a connection to an engine, and closes it on exit. Raises a DrayError if it cannot."""


@contextlib.contextmanager
def dial_unix_socket(path: str, hint: str = "") -> Iterator[socket.socket]:
    """Connect to the engine that listens at `path`; `hint` goes into the error if none does."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.setblocking(False)  # the kernel accepts or refuses at once
        try:
            connection.connect(path)
        except BlockingIOError as error:
            raise DeadlineExceeded("the Docker Engine does not accept connections") from error
        except OSError as error:
            reason = error.strerror or error
            raise Unavailable(
                f"cannot connect to the Docker Engine at {path}: {reason}", hint=hint
            ) from error
        yield connection


@contextlib.contextmanager
def dial_docker_command() -> Iterator[socket.socket]:
    """Connect to the engine that the `docker` command uses, through `docker system dial-stdio`.

    So DOCKER_HOST, contexts, TLS and SSH mean exactly what they mean to `docker build`.
    """
    connection, command_end = socket.socketpair()
    with connection, tempfile.TemporaryFile() as stderr:
        with command_end:
            process = start_program(
                ("docker", "system", "dial-stdio"),
                stdin=command_end.fileno(),
                stdout=command_end.fileno(),
                stderr=stderr,
            )
        try:
            yield connection
        except Unavailable as error:
            wait_for_exit(process, _COMMAND_EXIT_TIMEOUT_S)
            if not process.returncode:
                raise
            stderr.seek(0)
            output = " ".join(stderr.read(_MAX_STDERR_BYTES).decode(errors="replace").split())
            reason = output or f"docker exited with status {process.returncode}"
            raise Unavailable(f"cannot connect to the Docker Engine: {reason}") from error
        finally:
            stop_program(process)


class EngineSession(APIClient):
    """The SDK's low-level client on connections from a dialer. One thread uses it at a time."""

    def __init__(self, dial: Dialer, timeout_s: float | None) -> None:
        """Prepare a session; nothing is sent until `open`."""
        # APIClient's constructor raises if any login in Docker's config.json is malformed, even
        # `"auth": ""`. No call here sends a login, so only its other attributes are set.
        requests.Session.__init__(self)
        config: object = load_general_config()  # for `HttpHeaders`
        self._general_configs = config if isinstance(config, dict) else {}
        self._auth_configs = AuthConfig({})
        self._version = MINIMUM_DOCKER_API_VERSION
        self.base_url = "http+docker://localhost"
        self.timeout = timeout_s  # type: ignore[assignment]
        self.trust_env = False  # neither proxies nor .netrc
        self.adapters.clear()
        self.mount("http+docker://", _DialingAdapter(self._open_socket))
        self.hooks["response"].append(self._read_response)
        self._dial = dial
        self._resources = contextlib.ExitStack()
        self._sockets: list[socket.socket] = []
        self._lock = threading.Lock()
        self._is_interrupted = False

    @contextlib.contextmanager
    def open(self, api_version: str = "") -> Iterator[EngineSession]:
        """Use an API version, by default the engine's newest, and close the session on exit.

        Raises:
            Unavailable: The engine cannot be reached, closed the connection, or failed.
            DeadlineExceeded: It did not respond in time.
            FailedPrecondition: It refused a request.
            PeerMisbehaved: Its response is too large, or not that of a Docker Engine.
        """
        with self._resources, contextlib.closing(self):
            try:
                self._version = api_version or self._fetch_api_version()
                yield self
            except (DockerException, OSError) as error:  # RequestException is an OSError
                raise _convert_error(error, self.timeout) from error

    def interrupt(self) -> None:
        """Make the current request and all later ones fail. Any thread may call this."""
        with self._lock:
            self._is_interrupted = True
            for connection in self._sockets:
                with contextlib.suppress(OSError):  # already closed
                    connection.shutdown(socket.SHUT_RDWR)

    def post_verbatim(self, path: str, body: Mapping[str, Any], **query: str) -> requests.Response:
        """POST a JSON body as it is, where the SDK's own method would change the request.

        Raises:
            APIError: The engine refused.
        """
        url = f"{self.base_url}/v{self.api_version}{path}"
        response = self.post(url, json=body, params=query, timeout=self.timeout)
        try:
            response.raise_for_status()
        except requests.HTTPError as error:
            create_api_error_from_http_exception(error)  # raises
        return response

    def _fetch_api_version(self) -> str:
        try:
            return str(self.version(api_version=False)["ApiVersion"])
        except (LookupError, TypeError) as error:
            raise PeerMisbehaved("the server is not a Docker Engine") from error

    def _open_socket(self) -> socket.socket:
        connection = self._resources.enter_context(self._dial())
        connection.settimeout(self.timeout)
        with self._lock:
            if self._is_interrupted:
                raise ConnectionAbortedError("the call was cancelled")
            self._sockets.append(connection)
        return connection

    def _read_response(self, response: requests.Response, **options: object) -> None:
        """Read a response's body up to the size limit, unless the caller streams it."""
        self._resources.callback(response.close)
        if options.get("stream") and response.ok:
            return
        body = bytearray()
        for chunk in response.iter_content(_READ_CHUNK_BYTES):
            body += chunk
            if len(body) > MAX_RESPONSE_BYTES:
                limit = f"{MAX_RESPONSE_BYTES // 2**20} MiB"
                raise PeerMisbehaved(f"the Docker Engine's response is larger than {limit}")
        response._content = bytes(body)


class EngineClient:
    """Runs blocking SDK calls in threads, each in a session of its own. Needs no closing."""

    def __init__(self, dial: Dialer, timeout_s: float | None = None) -> None:
        """Set how to reach the engine, and how long it may stay silent; None is no timeout."""
        self._dial = dial
        self._timeout_s = timeout_s
        self._api_version = ""  # negotiated by the first call

    async def call[T](self, request: Callable[[EngineSession], T]) -> T:
        """Return the result of `request`. Raises as `EngineSession.open`."""
        session = await asyncio.to_thread(EngineSession, self._dial, self._timeout_s)

        def run() -> T:
            with session.open(self._api_version):
                self._api_version = session.api_version
                return request(session)

        return await _run_in_thread(session, run)

    async def stream(
        self, request: Callable[[EngineSession], Iterable[bytes]]
    ) -> AsyncGenerator[bytes]:
        """Yield the chunks that `request` returns, reading each only when it is asked for.

        Raises as `EngineSession.open`. The caller closes the generator.
        """
        session = await asyncio.to_thread(EngineSession, self._dial, self._timeout_s)

        def read_chunks() -> Generator[bytes]:
            with session.open(self._api_version):
                yield from request(session)

        chunks = read_chunks()
        read_next = functools.partial(next, chunks, None)
        try:
            while (chunk := await _run_in_thread(session, read_next)) is not None:
                yield chunk
        finally:
            await _run_in_thread(session, chunks.close)


async def _run_in_thread[T](session: EngineSession, function: Callable[[], T]) -> T:
    """Run a blocking use of a session; when cancelled, interrupt it and wait for its thread."""
    result = asyncio.get_running_loop().run_in_executor(None, function)
    try:
        await asyncio.wait([result])
    except asyncio.CancelledError:
        session.interrupt()
        while not result.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([result])
        result.exception()  # caused by the interruption; asyncio would log it
        raise
    return result.result()


def _convert_error(error: Exception, timeout_s: float | None) -> DrayError:
    """Return the DrayError for an exception of the SDK or of `requests`."""
    if isinstance(error, APIError):
        reason = " ".join(str(error.explanation or error.status_code).split())
        if error.is_server_error():
            return Unavailable(f"the Docker Engine failed: {reason}")
        return FailedPrecondition(f"the Docker Engine refused the request: {reason}")
    if isinstance(error, DockerException):
        return FailedPrecondition(f"cannot call the Docker Engine: {error}")
    if isinstance(error, requests.JSONDecodeError):
        return PeerMisbehaved("the Docker Engine's response is not JSON")
    cause: BaseException = error
    while (inner := cause.__cause__ or cause.__context__) is not None:
        if isinstance(cause, OSError) and not isinstance(cause, requests.RequestException):
            break
        cause = inner
    if isinstance(cause, TimeoutError) and timeout_s is not None:
        return DeadlineExceeded(f"the Docker Engine did not respond within {timeout_s:g} s")
    return Unavailable(f"the connection to the Docker Engine failed: {cause}")


class _DialingAdapter(UnixHTTPAdapter):
    """The SDK's transport with one connection pool, whose sockets come from a function."""

    def __init__(self, open_socket: Callable[[], socket.socket]) -> None:
        super().__init__("")
        self._pool = self.pools[""] = _DialingPool(open_socket)  # `close` closes `pools`

    def get_connection(self, url: bytes | str, proxies: object = None) -> UnixHTTPConnectionPool:
        return self._pool


class _DialingPool(UnixHTTPConnectionPool):
    def __init__(self, open_socket: Callable[[], socket.socket]) -> None:
        super().__init__("", "")
        self._open_socket = open_socket

    def _new_conn(self) -> Any:
        return _DialingConnection(self._open_socket)


class _DialingConnection(UnixHTTPConnection):
    def __init__(self, open_socket: Callable[[], socket.socket]) -> None:
        super().__init__("", "")
        self._open_socket = open_socket

    def connect(self) -> None:
        self.sock = self._open_socket()
