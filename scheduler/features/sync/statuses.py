"""Sends the statuses of commits to the syncs' git servers, on the leader.

It only follows the stored syncs, so no deployment waits for it. A pending status is stored before
it is sent, so that the next leader ends it.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from typing import Final
from weakref import WeakValueDictionary

from dray.errors import DrayError, PermissionDenied, Unavailable
from dray.model import StoreRevision
from dray.names import RequestId
from dray.scheduler.application.feature import Application
from dray.scheduler.features.sync.core.changes import SYNCS_MAX
from dray.scheduler.features.sync.core.commit_status import (
    cancel_status,
    choose_interval_s,
    choose_status,
)
from dray.scheduler.features.sync.core.forges import (
    CommitStatus,
    Outcome,
    StatusRequest,
    build_request,
    list_apis,
)
from dray.scheduler.features.sync.core.previews.branches import is_obsolete
from dray.scheduler.features.sync.core.rights import authorize_sync, is_admin
from dray.scheduler.features.sync.git import resolve_host
from dray.scheduler.features.sync.storage import read_credentials, update_sync
from dray.scheduler.features.sync.worker import SyncContext
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import differing_keys
from dray.scheduler.store.core.status_records import ReportedStatus
from dray.utils.backoff import Backoff
from dray.utils.http_client import HttpError, connect, send_request
from dray.utils.outgoing_tls import create_client_context

_TIMEOUT_S: Final = 10.0  # per address
_ADDRESSES_MAX: Final = 4
_FAILURE_BACKOFF: Final = Backoff(5.0, 600.0)
_REFUSAL_BACKOFF: Final = Backoff(3_600.0, 86_400.0)
_LAST_ATTEMPTS_MAX: Final = 5  # for the status of a removed sync, or of a superseded commit
_BUSY_STATUSES: Final = (
    HTTPStatus.REQUEST_TIMEOUT,
    HTTPStatus.CONFLICT,
    HTTPStatus.TOO_MANY_REQUESTS,
)
# From an API that has accepted statuses: the commit is gone, or has this state already (GitLab).
_NEEDLESS_STATUSES: Final = (HTTPStatus.BAD_REQUEST, HTTPStatus.UNPROCESSABLE_CONTENT)


@dataclass(slots=True, weakref_slot=True)
class _Login:
    """What is known about the token of a sync, or of all its previews."""

    api: str = ""
    failures: int = 0
    retry_at_s: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class StatusReporter:
    """Follows each sync that has a token."""

    def __init__(self, app: Application, context: SyncContext) -> None:
        """Report during the term of `context`."""
        self._states, self._environment, self._context = app.states, app.environment, context
        self._wakes: dict[str, asyncio.Event] = {}
        self._logins = WeakValueDictionary[tuple[RequestId, bool], _Login]()

    async def run(self) -> None:
        """Start and wake the followers as the stored syncs change, until cancelled."""
        mirror, revision = self._environment.mirror, StoreRevision(0)
        known: Mapping[str, SyncRecord] = {}
        # A hanging name server must not occupy the threads that deployments use.
        executor = ThreadPoolExecutor(SYNCS_MAX, thread_name_prefix="status")
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    await mirror.wait_changed(revision)
                    snapshot = mirror.snapshot
                    for project in _list_changed(known, snapshot.syncs):
                        if project in self._wakes:
                            self._wakes[project].set()
                        elif project in snapshot.syncs:
                            self._wakes[project] = asyncio.Event()
                            following = self._follow(snapshot.syncs[project], executor)
                            group.create_task(following, name="commit status")
                    known, revision = snapshot.syncs, snapshot.revision
        finally:
            self._wakes.clear()
            executor.shutdown(wait=False, cancel_futures=True)

    async def _follow(self, sync: SyncRecord, executor: Executor) -> None:
        environment, wake = self._environment, self._wakes[sync.project]
        login = self._get_login(sync)
        while True:
            wake.clear()
            try:
                current = environment.mirror.snapshot.syncs.get(sync.project)
                if current is None or current.spec.url != sync.spec.url:
                    await self._cancel_last(sync, login, executor)
                    current = environment.mirror.snapshot.syncs.get(sync.project)
                if current is None:
                    del self._wakes[sync.project]
                    return
                sync, login = current, self._get_login(current)
                delay_s = await self._report_next(sync, login, executor)
            except Exception as error:  # noqa: BLE001 - even a bug must not stop the others
                self._back_off(sync, login, error)
                delay_s = login.retry_at_s - environment.clock.monotonic_s()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(wake.wait(), delay_s)

    def _get_login(self, sync: SyncRecord) -> _Login:
        # GitLab may refuse a token only on a protected branch, which must not block the previews.
        login = self._logins.setdefault((sync.request_id, sync.preview is not None), _Login())
        login.api = login.api or (sync.reported.api if sync.reported else "")
        return login

    async def _report_next(
        self, sync: SyncRecord, login: _Login, executor: Executor
    ) -> float | None:
        """Send a status if one is due; return when to check again, or None for the next change."""
        environment = self._environment
        if is_obsolete(environment.mirror.snapshot, sync):  # its commit keeps the result
            return None
        async with login.lock:  # so that only one preview tries a token that is refused
            if (blocked_s := login.retry_at_s - environment.clock.monotonic_s()) > 0:
                return blocked_s
            if not (
                list_apis(sync.spec.url) and read_credentials(environment.sealer, sync).password
            ):
                return None
            status = choose_status(self._states.current(), sync)
            if status is None:
                return choose_interval_s(sync, environment.clock.unix_s())
            if status.outcome is Outcome.PENDING:
                await self._store(sync, ReportedStatus(status.commit, "", login.api))
            try:
                await self._send(sync, status, login, executor)
            except _InternalServerError:  # how Gitea responds to a commit that is gone
                if status.commit == sync.head_commit or login.failures < _LAST_ATTEMPTS_MAX:
                    raise
            login.failures = 0
            await self._store(sync, ReportedStatus(status.commit, status.outcome.value, login.api))
        return _FAILURE_BACKOFF.first_s  # that write wakes it sooner

    async def _cancel_last(self, sync: SyncRecord, login: _Login, executor: Executor) -> None:
        """End the pending status of a sync that is gone, or follows another repository."""
        status = cancel_status(sync, "the sync was removed")
        for attempt in range(1, _LAST_ATTEMPTS_MAX + 1):
            if status is None or not login.api:
                return
            try:
                await self._send(sync, status, login, executor)
                return
            except PermissionDenied:  # a retry would be refused too
                return
            except DrayError as error:
                self._environment.log.info(
                    "commit status not sent", project=sync.project, error=str(error)
                )
                await self._environment.clock.sleep(_FAILURE_BACKOFF.step_s(attempt))

    async def _send(
        self, sync: SyncRecord, status: CommitStatus, login: _Login, executor: Executor
    ) -> None:
        """Send a status, and note in `login` which API has accepted it.

        Raises:
            PermissionDenied: The token, the server or the sync's user may not do that.
            Unavailable: A retry may succeed.
        """
        user = authorize_sync(self._environment.mirror.snapshot, sync)
        allowed_hosts = None if is_admin(user) else self._context.allowed_hosts
        credentials = read_credentials(self._environment.sealer, sync)
        run_in_thread, codes = asyncio.get_running_loop().run_in_executor, []
        tls = await run_in_thread(executor, create_client_context, credentials.ca_certificates)
        for api in sorted(list_apis(sync.spec.url), key=lambda api: api != login.api):
            request = build_request(api, sync.project, sync.spec, credentials, status)
            addresses = await run_in_thread(executor, resolve_host, request.server, allowed_hosts)
            codes.append(code := await _post(request, addresses, tls))
            is_gone = code == HTTPStatus.NOT_FOUND and status.outcome is Outcome.CANCELLED
            is_needless = api == login.api and (is_gone or code in _NEEDLESS_STATUSES)
            if code == HTTPStatus.CREATED or is_needless:
                login.api = api.value
                return
            if api == login.api and code != HTTPStatus.NOT_FOUND:  # the server is still that kind
                break
        message = f"{request.server.host} has responded with {', '.join(map(str, codes))}"
        if any(
            code >= HTTPStatus.INTERNAL_SERVER_ERROR or code in _BUSY_STATUSES for code in codes
        ):
            is_internal = codes == [HTTPStatus.INTERNAL_SERVER_ERROR]
            raise _InternalServerError(message) if is_internal else Unavailable(message)
        raise PermissionDenied(message)

    async def _store(self, sync: SyncRecord, reported: ReportedStatus) -> None:
        await update_sync(
            self._environment,
            sync,
            lambda old: replace(old, reported=reported),
            self._context.fence,
        )

    def _back_off(self, sync: SyncRecord, login: _Login, error: Exception) -> None:
        log, login.failures = self._environment.log, login.failures + 1
        backoff = _REFUSAL_BACKOFF if isinstance(error, PermissionDenied) else _FAILURE_BACKOFF
        login.retry_at_s = self._environment.clock.monotonic_s() + backoff.step_s(login.failures)
        if not isinstance(error, DrayError):
            log.error("commit status crashed", project=sync.project, exc_info=error)
        elif login.failures == 1:
            log.info("commit status not sent", project=sync.project, error=str(error))


class _InternalServerError(Unavailable):
    """The API has responded with the status 500."""


def _list_changed(old: Mapping[str, SyncRecord], new: Mapping[str, SyncRecord]) -> set[str]:
    """Return the syncs that have changed, with their previews, which a pause stops too."""
    changed = set(differing_keys(old, new))
    syncs = new.values() if changed else ()
    return changed | {
        sync.project for sync in syncs if sync.preview and sync.preview.parent in changed
    }


async def _post(request: StatusRequest, addresses: list[str], tls: ssl.SSLContext) -> int:
    """Return the response's status. It uses only the checked addresses, and no redirect."""
    server, reason = request.server, "it has no address"
    for address in addresses[:_ADDRESSES_MAX]:
        try:
            async with (
                asyncio.timeout(_TIMEOUT_S),
                connect((address, server.port), tls, server_name=server.host) as transport,
            ):
                headers = request.headers.items()
                response = await send_request(
                    transport, "POST", request.target, headers, request.body
                )
                return response.status
        except OSError as error:
            reason = error.strerror or "it does not respond"
        except HttpError, UnicodeError:  # their texts may quote the token
            reason = "the request or the response is malformed"
    raise Unavailable(f"cannot reach {server.host}: {reason}")
