"""Streams the events of a project's containers, for `dray compose events`."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from dray.cli.base.exit_status import ExitCode
from dray.cli.views.compose.containers import Container
from dray.cli.views.compose.events import ContainerEvent, EventTracker
from dray.cli.workflows.listings.containers import print_lines, select_project
from dray.errors import NotFound
from dray.views import WatchKind

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.model import ServiceRecord


def print_events(args: argparse.Namespace, context: Context) -> ExitCode:
    """Print events until `--until`, or until Ctrl-C."""
    project, names = select_project(args, context)
    context.call(_EventPrinter(args, context, project, names).follow)
    return ExitCode.CONVERGED


class _EventPrinter:
    def __init__(
        self, args: argparse.Namespace, context: Context, project: str, names: Sequence[str]
    ) -> None:
        self._args, self._context, self._project, self._names = args, context, project, names
        self._records: dict[str, ServiceRecord] = {}
        self._tracker = EventTracker()

    async def follow(self, client: Client) -> None:
        args, now = self._args, self._context.unix_s
        backlog: list[ContainerEvent] | None = await self._fetch_history(client)
        replies = client.watch([WatchKind.SERVICE, WatchKind.TASK], self._project, is_patient=True)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as limit, contextlib.aclosing(replies):
                async for reply in replies:
                    services = filter(None, (change.service for change in reply.changes))
                    self._records |= {item.record.spec.name: item.record for item in services}
                    events = [
                        event
                        for change in reply.changes
                        if change.task is not None
                        for event in self._tracker.observe(
                            change.task, now(), is_gone=change.is_deleted
                        )
                    ]
                    if backlog is None:
                        self._print(events)
                        continue
                    backlog += events
                    if reply.is_complete:
                        self._print(() if args.since is None else backlog)
                        backlog = None
                        if args.until is not None:
                            limit.reschedule(asyncio.get_running_loop().time() + args.until - now())

    async def _fetch_history(self, client: Client) -> list[ContainerEvent]:
        """Return the events of the earlier containers that the leader remembers."""
        if self._args.since is None:
            return []
        try:
            tasks = (await client.list_tasks(self._project, with_history=True)).tasks
        except NotFound:
            return []
        earlier = (task for task in tasks if task.is_replaced)
        return [e for task in earlier for e in EventTracker().observe(task, 0.0, is_gone=True)]

    def _print(self, events: Iterable[ContainerEvent]) -> None:
        since, until = self._args.since or 0.0, self._args.until
        for event in sorted(events, key=lambda event: event.unix_s):
            slot = event.task.slot
            record = self._records.get(slot.service)
            if record is None or record.spec.dray.run is not None:
                continue
            is_in_time = since <= event.unix_s and (until is None or event.unix_s <= until)
            if is_in_time and (not self._names or slot.service in self._names):
                name = Container(record, slot.slot, "").name
                print_lines(self._context, [event.format(name, is_json=self._args.json)])
