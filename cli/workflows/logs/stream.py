"""Follows logs across scheduler failovers, and until the containers have exited."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Literal

from dray.clock import SystemClock
from dray.errors import DrayError, NotFound, Unavailable
from dray.names import job_of_run
from dray.utils.timeouts import cancel_and_wait
from dray.views import LogNotice, LogPositions, LogQuery, StreamLogsResponse
lazy from dray.views import RolloutState, Service, SlotState  # only for `--follow`

if TYPE_CHECKING:
    from dray.client import Client

IDLE_CHECK_INTERVAL_S = 1.0  # without a line, before asking whether the containers have exited
RETRY_INTERVAL_S = 1.0  # after a scheduler was lost


async def stream_logs_with_resume(
    query: LogQuery, stream: Callable[[LogQuery], AsyncGenerator[StreamLogsResponse]]
) -> AsyncGenerator[StreamLogsResponse]:
    """Yield the responses to a query; when following, resume where the stream broke.

    Args:
        stream: Begins a stream.

    Raises:
        DrayError: It was refused, or the cluster was never reached.
    """
    clock, positions = SystemClock(), LogPositions()
    started_s, remaining_query, has_responded, has_lines = clock.unix_s(), query, False, False
    while True:
        try:
            async with contextlib.aclosing(stream(remaining_query)) as replies:
                async for reply in replies:
                    has_responded = True
                    positions.note(reply.lines)
                    has_lines |= bool(reply.lines)
                    yield reply
            return
        except DrayError as error:
            # Once the cluster has responded, retry indefinitely.
            is_outage = has_responded and isinstance(error, Unavailable)
            if not query.follow or not (error.retryable or is_outage):
                raise
        if has_lines or query.tail == 0:  # else the last lines are still to come
            remaining_query = positions.rest_of(query, started_s)
        await clock.sleep(RETRY_INTERVAL_S)


async def follow_until_exit(
    client: Client, query: LogQuery, *, outlasts_stop: bool = False
) -> AsyncGenerator[StreamLogsResponse]:
    """Yield the responses to a followed query, until no container can add a line.

    Args:
        outlasts_stop: Go on while services are stopped or removed, as a log shipper needs.
    """
    positions, started_s = LogPositions(query.read_to), SystemClock().unix_s()
    has_lines = is_announced = False
    # Compose too waits for services that are stopped from the beginning.
    outlasts_stop = outlasts_stop or await _find_log_end(client, query) == "stopped"
    async with contextlib.aclosing(client.stream_logs(query)) as replies:
        reading = asyncio.ensure_future(anext(replies, None))
        try:
            while True:
                await asyncio.wait({reading}, timeout=IDLE_CHECK_INTERVAL_S)
                if reading.done():
                    if (reply := reading.result()) is None:
                        return
                    positions.note(reply.lines)
                    has_lines |= bool(reply.lines)
                    yield reply
                    reading = asyncio.ensure_future(anext(replies, None))
                elif (end := await _find_log_end(client, query)) and not reading.done():
                    if end == "exited" or not outlasts_stop:
                        break
                    if not is_announced:
                        is_announced = True
                        text = "the services are stopped; following until they start again"
                        yield StreamLogsResponse(notices=(LogNotice(None, message=text),))
        finally:
            await cancel_and_wait(reading)
    rest = positions.rest_of(query, started_s) if has_lines or query.tail == 0 else query
    with contextlib.suppress(NotFound):  # the project was removed
        async for reply in client.stream_logs(replace(rest, follow=False)):
            yield replace(
                reply, notices=tuple(notice for notice in reply.notices if notice.node_id)
            )


async def _find_log_end(client: Client, query: LogQuery) -> Literal["exited", "stopped"] | None:
    """Return why no more lines are to come; None: some may."""
    if query.until_unix_s is not None and query.until_unix_s < SystemClock().unix_s():
        return "exited"
    try:
        async with asyncio.timeout(IDLE_CHECK_INTERVAL_S):  # new lines wait meanwhile
            end = await _find_end_of_services(client, query)
            return None if end == "stopped" and await _has_stopping_task(client, query) else end
    except (DrayError, TimeoutError) as error:
        return "stopped" if isinstance(error, NotFound) else None  # the stream reports the others


def _is_followed(query: LogQuery, service: str) -> bool:
    return not query.services or service in query.services or job_of_run(service) in query.services


async def _has_stopping_task(client: Client, query: LogQuery) -> bool:
    """Return whether a container still runs; a removed service is gone before its containers."""
    tasks = (await client.list_tasks(query.project, with_ended=True)).tasks
    return any(
        task.state is SlotState.STOPPING and _is_followed(query, task.slot.service)
        for task in tasks
    )


async def _find_end_of_services(
    client: Client, query: LogQuery
) -> Literal["exited", "stopped"] | None:
    services = (await client.list_services(query.project)).services
    followed = [service for service in services if _is_followed(query, service.record.spec.name)]
    rollouts = {service.rollout.state for service in followed if service.rollout}
    is_updating = rollouts & {RolloutState.RUNNING, RolloutState.ROLLING_BACK}
    if is_updating or not all(map(has_exited, followed)):
        return None
    is_stopped = not followed or any(service.record.spec.is_stopped for service in followed)
    return "stopped" if is_stopped else "exited"


def has_exited(service: Service) -> bool:
    """Return whether a service has no running container, and gets none without a user's help."""
    spec = service.record.spec
    if not spec.is_stopped and (spec.dray.schedule or spec.dray.autoscale):
        return False
    others = sum(slots.count for slots in service.slots if slots.state is not SlotState.COMPLETED)
    return others == service.failed and (service.is_converged or service.failed > 0)
