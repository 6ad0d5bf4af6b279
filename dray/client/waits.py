"""Implements the client's call that waits for the result of a write."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from dataclasses import replace
from typing import Final

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client.base import ClientCore
from dray.convert import from_proto, to_proto
from dray.errors import DrayError, Unavailable, Unimplemented
from dray.utils.backoff import Backoff
lazy from dray.views.waits import DEFAULT_WAIT_S

_RECONNECT_BACKOFF: Final = Backoff(first_s=0.05, max_s=1.0)
_SILENCE_TIMEOUT_S: Final = 20.0  # outlasts a heartbeat's interval, and the checks of a result


class WaitCalls(ClientCore):
    """The call of a client that waits."""

    async def wait(self, query: views.WaitQuery) -> AsyncGenerator[views.WaitResponse]:
        """Yield the progress of a write; the last response has its result, also after a failure.

        It resumes after a broken connection or a change of the leader, until its time is over.

        Raises:
            DrayError: The call was refused.
        """
        query = replace(query, changes=tuple(replace(c, changes=()) for c in query.changes))
        request = cluster_pb2.WaitRequest(query=to_proto(query, cluster_pb2.WaitQuery))
        timeout_s = DEFAULT_WAIT_S if query.timeout_s is None else query.timeout_s
        position, heard_s = views.WaitPosition(remaining_s=timeout_s), self.clock.monotonic_s()
        failures = unsupported = 0
        logged: set[str] = set()
        while True:
            earlier = frozenset(logged)
            try:
                async with contextlib.aclosing(self._follow(request)) as responses:
                    async for response in responses:
                        position, heard_s = response.position or position, self.clock.monotonic_s()
                        failures = unsupported = 0
                        lines = tuple(x for x in response.progress_lines if x not in earlier)
                        logged.update(lines)
                        yield replace(response, progress_lines=lines)
                        if response.result is not None:
                            return
                error: DrayError = Unavailable("the cluster has stopped reporting on the project")
            except Unimplemented as failure:
                if (unsupported := unsupported + 1) >= len(self.channels.hosts):
                    failure.hint = f"the cluster continues without the wait; {failure.hint}"
                    raise
                error = failure
                self.channels.fail_over()
            except DrayError as failure:
                if not failure.retryable:
                    raise
                error = failure
            failures += 1
            if self.clock.monotonic_s() - heard_s >= position.remaining_s:
                text = f"not done after {timeout_s:g} s; the cluster keeps trying"
                result = views.WaitResult(views.WaitOutcome.TIMED_OUT, text, "", (error.message,))
                yield views.WaitResponse(result=result)
                return
            await self.clock.sleep(_RECONNECT_BACKOFF.delay_s(failures, self.rng))
            now = replace(position, waited_s=position.waited_s + self.clock.monotonic_s() - heard_s)
            request.position.CopyFrom(to_proto(now, cluster_pb2.WaitPosition))

    async def _follow(self, request: cluster_pb2.WaitRequest) -> AsyncGenerator[views.WaitResponse]:
        """Yield the responses of one call, until it ends or falls silent."""
        request.header.CopyFrom(self.header())
        messages = self.channels.stream("Wait", request, cluster_pb2.WaitResponse)
        async with contextlib.aclosing(messages):
            while True:
                try:
                    async with asyncio.timeout(_SILENCE_TIMEOUT_S):
                        message = await anext(messages, None)
                except TimeoutError:
                    self.channels.fail_over()
                    return
                if message is None:
                    return
                response = from_proto(message, views.WaitResponse)
                self.note(response.header)
                yield response
