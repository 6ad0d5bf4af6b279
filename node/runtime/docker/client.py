"""Provides an asyncio client for the Docker Engine API over its Unix socket.

A call is a short request with a JSON response; a stream is a response that is read incrementally.
Each uses its own connection (`http.py`) and the newest API version that both sides support.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode

from dray.errors import (
    DeadlineExceeded,
    DrayError,
    ErrorCode,
    FailedPrecondition,
    PeerMisbehaved,
    Unavailable,
)
from dray.node.runtime.docker.core.answers import EngineJson, is_listed_after_removal
from dray.node.runtime.docker.core.create_request import API_VERSION_MIN, ApiVersion, JsonObject
from dray.node.runtime.docker.core.errors import to_single_line
from dray.node.runtime.docker.core.routes import Route, parse_route
from dray.node.runtime.docker.http import EngineSocket, EngineStream
from dray.node.runtime.failures import EngineFailed, EngineFailures

# Twice what keeps a small host's engine busy with starts.
CONCURRENT_CALLS_MAX: Final = 16
# The newest one whose responses this code was written for.
API_VERSION_MAX: Final[ApiVersion] = (1, 48)
RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024  # a list of 500 containers has about 2 MB
OVERDUE_TIMEOUT_FRACTION: Final = 1 / 12

_NO_RESPONSE: Final = "the Docker Engine does not respond"
_UNANSWERED: Final = "requests about it get no response"
_VERSION_MISMATCH_PATTERN: Final = re.compile(r"client version \S+ is too (old|new)")


class EngineApiError(DrayError):
    """The engine refused a request.

    Attributes:
        status: HTTP status, >= 400.
    """

    code = ErrorCode.FAILED_PRECONDITION

    def __init__(self, status: int, message: str) -> None:
        """Make a refusal from the engine's response."""
        super().__init__(message)
        self.status = status


class EngineClient:
    """A client of one engine. Make and use it within one event loop; `close` it at the end.

    Attributes:
        overdue_s: After this long without a response, others stop waiting for a call.
        failures: The objects for which calls fail.
    """

    def __init__(
        self, path: Path, *, answer_timeout_s: float, failures: EngineFailures | None = None
    ) -> None:
        """Set the engine's socket; nothing is sent yet.

        Args:
            answer_timeout_s: Timeout for the response to a call, and for the start of a stream.
            failures: Those of another client of the same engine, to add to.
        """
        self.overdue_s = answer_timeout_s * OVERDUE_TIMEOUT_FRACTION
        self.failures = failures or EngineFailures(self.overdue_s)
        self._socket = EngineSocket(path, answer_timeout_s)
        self._response_timeout_s = answer_timeout_s
        self._call_semaphore = asyncio.Semaphore(CONCURRENT_CALLS_MAX)
        self._api_version: ApiVersion | None = None
        self._is_closed = False

    async def call(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        body: JsonObject | None = None,
        blames_request: bool = False,
        api: ApiVersion | None = None,
    ) -> Any:
        """Send a request and return the JSON of its response; None: the response has none.

        Args:
            method: GET, POST or DELETE.
            path: Below the API's version: "/info"; names in it are quoted by `quote_path_segment`.
            body: Sent as JSON.
            blames_request: A status >= 500 is a refusal too: the engine responds so when it cannot
                create or start a container, whoever is to blame.
            api: The version that the request was written for; None: the negotiated one.

        Raises:
            EngineApiError: The engine refused.
            EngineFailed: It failed by itself, or its response is malformed.
            Unavailable: It cannot be reached, or the client was closed.
            DeadlineExceeded: It did not respond in time.
        """
        api = api or await self.get_api_version()
        try:
            return await self._call(
                method, _build_request_target(api, path, query), body, blames_request
            )
        except EngineApiError as error:
            if _VERSION_MISMATCH_PATTERN.search(error.message) is None:
                raise
        # The engine was replaced by another version, and has not executed the request.
        api = await self.negotiate_api_version()
        return await self._call(
            method, _build_request_target(api, path, query), body, blames_request
        )

    async def list_containers(
        self, *, with_stopped: bool, **filters: list[str]
    ) -> list[EngineJson]:
        """Return the entries of `GET /containers/json`, without those of removed containers."""
        query = {"filters": json.dumps(filters), **({"all": "1"} if with_stopped else {})}
        entries = await self.call("GET", "/containers/json", query=query)
        return [entry for entry in entries if not is_listed_after_removal(entry)]

    async def _call(
        self, method: str, target: str, body: JsonObject | None = None, blames_request: bool = False
    ) -> Any:
        """Send a request, and record whether the engine fails for its object."""
        route = parse_route(method, target)
        async with self._acquire_call_slot(route):
            try:
                result = await self._exchange(route, method, target, body, blames_request)
            except (EngineFailed, DeadlineExceeded) as error:
                if route.is_quick or route.can_be_missing:  # else it may just have much to do
                    is_late = isinstance(error, DeadlineExceeded)
                    self._record_failure(route, _UNANSWERED if is_late else error.message)
                raise
            except EngineApiError as error:
                if route.subject is not None and error.status == 404:
                    self.failures.forget(route.subject)
                raise
        if route.subject is not None:
            self.failures.record_response(route.subject, route.action)
        return result

    async def _exchange(
        self, route: Route, method: str, target: str, body: JsonObject | None, blames_request: bool
    ) -> Any:
        try:
            async with (
                self._socket.stream(method, target, body=body) as response,
                asyncio.timeout(self._response_timeout_s),
            ):
                if response.status >= 400:
                    message = await response.read_error_message()
                    raise _make_status_error(route, response.status, message, blames_request)
                content = await response.read_exactly(RESPONSE_BYTES_MAX + 1)
        except TimeoutError as error:
            raise DeadlineExceeded(_NO_RESPONSE) from error
        except PeerMisbehaved as error:
            raise EngineFailed(error.message) from error
        except Unavailable:
            self._check_open()
            raise
        if len(content) > RESPONSE_BYTES_MAX:
            limit = f"{RESPONSE_BYTES_MAX // 2**20} MiB"
            raise EngineFailed(f"the Docker Engine's response is larger than {limit}")
        is_json = bool(content) and "json" in response.headers.get("content-type", "")
        with contextlib.suppress(ValueError):  # it is malformed, which is raised below
            if route.accepts(result := json.loads(content) if is_json else None):
                return result
        raise EngineFailed("the Docker Engine sent a malformed response")

    def _record_failure(self, route: Route, cause: str) -> None:
        if route.subject is not None:
            now_s = asyncio.get_running_loop().time()
            self.failures.record_failure(route.subject, route.action, cause, now_s)

    @contextlib.asynccontextmanager
    async def _acquire_call_slot(self, route: Route) -> AsyncIterator[None]:
        """Hold one of the slots that limit concurrent calls.

        An overdue call gives its slot up, or a few hung containers would take them all.
        """
        self._check_open()
        try:
            async with asyncio.timeout(self._response_timeout_s):
                await self._call_semaphore.acquire()
        except TimeoutError as error:
            raise DeadlineExceeded("the Docker Engine is busy with other calls") from error
        is_overdue = False

        def make_room() -> None:
            nonlocal is_overdue
            is_overdue = True
            self._call_semaphore.release()
            if route.is_quick:
                self._record_failure(route, _UNANSWERED)

        timer = asyncio.get_running_loop().call_later(self.overdue_s, make_room)
        try:
            self._check_open()
            yield
        finally:
            timer.cancel()
            if not is_overdue:
                self._call_semaphore.release()

    def _check_open(self) -> None:
        if self._is_closed:
            raise Unavailable("the runtime was closed", retryable=False)

    @contextlib.asynccontextmanager
    async def stream(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        body: JsonObject | None = None,
        headers: Mapping[str, str] | None = None,
        upload: AsyncIterator[bytes] | None = None,
        answer_timeout_s: float | None = None,
    ) -> AsyncIterator[EngineStream]:
        """Send a request and yield its response, of any status, to be read as it comes.

        See `EngineSocket.stream` for the arguments and errors that `call` does not have.
        """
        self._check_open()
        async with self._socket.stream(
            method,
            _build_request_target(await self.get_api_version(), path, query),
            body=body,
            headers=headers,
            upload=upload,
            answer_timeout_s=answer_timeout_s,
        ) as response:
            yield response

    # ---- the API's version -----------------------------------------------------------------------

    async def get_api_version(self) -> ApiVersion:
        """Return the API version that is used."""
        return self._api_version or await self.negotiate_api_version()

    async def negotiate_api_version(self) -> ApiVersion:
        """Negotiate the API version again: the engine may have been replaced by another version.

        Raises:
            FailedPrecondition: There is no version that both sides know.
        """
        version = select_api_version(await self.fetch_version())
        self._api_version = version
        return version

    async def fetch_version(self) -> EngineJson:
        """Return the engine's versions; this call itself works with every version."""
        versions: EngineJson = await self._call("GET", "/version")
        return versions

    async def fetch_latest_api_version(self) -> ApiVersion:
        """Return the engine's own API version, which may be past `API_VERSION_MAX`."""
        return _parse_version((await self.fetch_version())["ApiVersion"])

    async def fetch_latest_info(self) -> EngineJson:
        """Return `/info` in the engine's own API version, with fields past `API_VERSION_MAX`."""
        api = await self.fetch_latest_api_version()
        info: EngineJson = await self._call("GET", _build_request_target(api, "/info", None))
        return info

    def close(self) -> None:
        """Close all connections; pending calls raise `Unavailable`. Idempotent."""
        self._is_closed = True
        self._socket.abort_all()


def select_api_version(versions: EngineJson) -> ApiVersion:
    """Return the newest API version that both the node and an engine's `/version` support.

    Raises:
        FailedPrecondition: There is none.
    """
    newest, oldest = (
        _parse_version(versions["ApiVersion"]),
        _parse_version(versions.get("MinAPIVersion", "1.0")),
    )
    version = min(newest, API_VERSION_MAX)
    if version < API_VERSION_MIN or oldest > version:
        known = f"{_format_version(API_VERSION_MIN)} to {_format_version(API_VERSION_MAX)}"
        raise FailedPrecondition(
            f"the Docker Engine supports API {versions['ApiVersion']}, this version of dray "
            f"{known}",
            hint="upgrade the older one",
        )
    return version


def _make_status_error(route: Route, status: int, message: str, blames_request: bool) -> DrayError:
    """Return the error for a status >= 400; 503 means that the engine is shutting down."""
    text = f"the Docker Engine failed: {to_single_line(message)}"
    if status == 503:
        return Unavailable(text)
    if (status >= 500 and not blames_request) or (status == 404 and not route.can_be_missing):
        return EngineFailed(text)
    return EngineApiError(status, message)


def quote_path_segment(name: str) -> str:
    """Return the name of a container, volume or image as a part of a path."""
    return quote(name, safe="/:")


def _build_request_target(api: ApiVersion, path: str, query: Mapping[str, str] | None) -> str:
    return f"/v{_format_version(api)}{path}{'?' + urlencode(query) if query else ''}"


def _format_version(version: ApiVersion) -> str:
    return f"{version[0]}.{version[1]}"


def _parse_version(text: str) -> ApiVersion:
    major, dot, minor = text.partition(".")
    if not dot or not major.isdecimal() or not minor.isdecimal():
        raise EngineFailed(f"the Docker Engine's API version is {text!r}")
    return int(major), int(minor)
