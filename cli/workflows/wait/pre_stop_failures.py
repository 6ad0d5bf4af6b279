"""Reports the `pre_stop` hooks that failed while a command stopped containers."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.cluster.hooks import PRE_STOP_EVENT_REASON
from dray.model import EventKind, EventLevel

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client

FAILURES_SHOWN_MAX: Final = 10


@dataclass(frozen=True, slots=True)
class HookWatch:
    """Finds failures among a project's events, which outlive its tasks and the project itself."""

    client: Client
    project: str
    after_sequence: int

    @classmethod
    async def begin(cls, client: Client, project: str) -> HookWatch:
        """Start before the write, so that earlier failures do not count."""
        newest = (await client.list_events(project=project, items_max=1)).events
        return cls(client, project, newest[0].sequence if newest else 0)

    async def report(self, context: Context, services: Collection[str] | None = None) -> ExitCode:
        """Print the new failures of some services (None: all), and return the exit status."""
        response = await self.client.list_events(
            project=self.project, kinds=[EventKind.TASK], level_min=EventLevel.WARNING
        )
        failures = [
            event.message
            for event in reversed(response.events)
            if event.sequence > self.after_sequence and event.reason == PRE_STOP_EVENT_REASON
            if services is None or dict(event.fields).get("service") in services
        ]
        for message in failures[:FAILURES_SHOWN_MAX]:
            context.warn(message)
        if len(failures) > FAILURES_SHOWN_MAX:
            context.warn(f"more hooks failed: see `dray events -p {self.project} --warnings`")
        return ExitCode.REFUSED if failures else ExitCode.CONVERGED
