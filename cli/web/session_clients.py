"""Keeps a client and a watch for each session that uses this node's dashboard.

The schedulers decide whether a session is valid, on every call and every second of its watch. When
the watch ends, so do the session's requests, and its copy of the cluster's state is dropped. A node
that reaches no scheduler cannot learn that a user was removed, so it soon drops the copy too.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Final

from dray.cli.dashboard.cluster_watch import follow_cluster
from dray.cli.dashboard.core.cluster_state import ClusterState
from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.web.current_user import Caller
from dray.cli.web.permissions import PermissionCache
from dray.cli.web.request_guard import Refusal
from dray.client import Client
from dray.clock import Clock
from dray.errors import DrayError, PermissionDenied, Unavailable
from dray.utils.timeouts import cancel_and_wait

SESSIONS_MAX: Final = 200  # on one node; each holds what its user sees of the cluster
IDLE_TIMEOUT_S: Final = 120.0
DISCONNECTED_TIMEOUT_S: Final = 30.0
FIRST_STATE_TIMEOUT_S: Final = 5.0
_REPLACED_IDLE_TIMEOUT_S: Final = 10.0  # after `reconnect`; its first request may still wait
_POLL_INTERVAL_S: Final = 1.0
_CONFIRM_INTERVAL_S: Final = 5.0  # while the watch is broken; also the timeout of each call
_ENDING_GRACE_S: Final = 0.5  # in which a request can report the scheduler's refusal itself
SESSION_ENDED: Final = "You are not logged in, or your session has ended."


@dataclass(eq=False)
class _Session:
    used_s: float
    caller: Caller | None = None
    refusal: tuple[int, str] | None = None
    is_ready: asyncio.Event = field(default_factory=asyncio.Event)
    requests: set[asyncio.Timeout] = field(default_factory=set)
    request_ended: asyncio.Event = field(default_factory=asyncio.Event)


class Sessions:
    """The sessions that have lately made requests."""

    def __init__(self, connect: Callable[[str], Client], clock: Clock) -> None:
        """`connect` returns a new client that calls for the session with a token."""
        self._connect, self._clock = connect, clock
        self._by_token: dict[str, _Session] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def __contains__(self, token: str) -> bool:
        return token in self._by_token

    def reconnect(self) -> None:
        """Give later requests new clients; those in progress keep theirs."""
        self._by_token.clear()

    async def close(self) -> None:
        """Close all clients."""
        await cancel_and_wait(*self._tasks)

    @contextlib.asynccontextmanager
    async def admit(self, token: str) -> AsyncIterator[Caller]:
        """Yield a session's caller. Raise `Refusal` without one, or when it ends in the block."""
        session = self._by_token.get(token) or self._open(token)
        await session.is_ready.wait()
        if session.refusal is not None:
            raise Refusal(*session.refusal)
        assert session.caller is not None
        try:
            async with asyncio.timeout(None) as deadline:
                session.requests.add(deadline)
                yield session.caller
        except TimeoutError:
            if session.refusal is None:
                raise
            raise Refusal(*session.refusal) from None
        finally:
            session.requests.remove(deadline)
            session.used_s = self._clock.monotonic_s()
            session.request_ended.set()

    def _open(self, token: str) -> _Session:
        if len(self._tasks) >= SESSIONS_MAX:
            raise Refusal(503, f"This node already serves {SESSIONS_MAX} sessions.")
        session = self._by_token[token] = _Session(self._clock.monotonic_s())
        task = asyncio.create_task(self._keep(token, session), name="web session")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return session

    async def _keep(self, token: str, session: _Session) -> None:
        refusal = (401, SESSION_ENDED)
        async with contextlib.AsyncExitStack() as stack:
            try:
                await self._watch(
                    token, session, await stack.enter_async_context(self._connect(token))
                )
            except PermissionDenied:  # the refusal above applies
                pass
            except DrayError as error:
                refusal = (503, f"The cluster cannot confirm your session: {error.message}")
            finally:
                if self._by_token.get(token) is session:
                    del self._by_token[token]
                session.refusal = refusal
                session.is_ready.set()
                for deadline in session.requests:
                    deadline.reschedule(asyncio.get_running_loop().time() + _ENDING_GRACE_S)
            while session.requests:
                session.request_ended.clear()
                await session.request_ended.wait()

    async def _watch(self, token: str, session: _Session, client: Client) -> None:
        """Keep the session's state current, until it is refused, has expired or is idle."""
        clock, cluster = self._clock, ClusterState()
        details = (await client.get_web_session()).session
        assert details is not None
        sources = PageDataSources(client, cluster, clock)
        session.caller = Caller(sources, details.user, PermissionCache())
        session.used_s = opened_s = clock.monotonic_s()
        confirmed_s = clock.unix_s()

        def is_unconfirmed_for(limit_s: float) -> bool:
            now_s = clock.unix_s()
            return cluster.is_disconnected_for(limit_s, now_s) and now_s - confirmed_s > limit_s

        def admit_when_loaded() -> None:
            if cluster.has_snapshot or clock.monotonic_s() - opened_s > FIRST_STATE_TIMEOUT_S:
                session.is_ready.set()

        following = follow_cluster(cluster, client, told=admit_when_loaded)
        watch = asyncio.create_task(following, name="watch")
        try:
            # The expiry is checked here too, because the schedulers may be unreachable.
            while not watch.done() and clock.unix_s() < details.expires_unix_s:
                await asyncio.wait([watch], timeout=_POLL_INTERVAL_S)
                admit_when_loaded()
                if is_unconfirmed_for(_CONFIRM_INTERVAL_S):
                    # Without quorum a lost leader's record stays, and no watch can start.
                    if await _confirm_session(client):
                        confirmed_s = clock.unix_s()
                        cluster.mark_manager_reachable()
                    elif is_unconfirmed_for(DISCONNECTED_TIMEOUT_S):
                        raise Unavailable("this node reaches no manager")
                timeout_s = (
                    IDLE_TIMEOUT_S
                    if self._by_token.get(token) is session
                    else _REPLACED_IDLE_TIMEOUT_S
                )
                if not session.requests and clock.monotonic_s() - session.used_s > timeout_s:
                    break
        finally:
            await cancel_and_wait(watch)
        if not watch.cancelled():
            watch.result()


async def _confirm_session(client: Client) -> bool:
    """Return whether a manager responds; raise `PermissionDenied` if the session has ended."""
    try:
        await asyncio.wait_for(client.get_web_session(), _CONFIRM_INTERVAL_S)
    except PermissionDenied:
        raise
    except DrayError, TimeoutError:  # any failure counts as no response
        return False
    return True
