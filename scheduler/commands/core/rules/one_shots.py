"""Decides what a deployment does to services that exit: which run again, and which must end."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from dray.cluster.migrations import list_migrations
from dray.errors import FailedPrecondition
from dray.model import ServiceRecord, ServiceSpec
from dray.names import pre_start_name
from dray.scheduler.commands.core.draft import WriteContext


def list_reruns(
    before: Mapping[str, ServiceRecord], applied: Collection[ServiceSpec], call: WriteContext
) -> set[str]:
    """Return the applied services that have exited, and that an `up` runs again as Compose's does.

    A schedule starts its own runs, and a `pre_start` step runs only if its service starts.
    """
    ended = {
        spec.name
        for spec in applied
        if spec.name in before and not (spec.dray.schedule or spec.is_stopped)
        if call.has_service_ended is not None and call.has_service_ended(before[spec.name])
    }
    for spec in applied:
        was_stopped = spec.name in before and before[spec.name].spec.is_stopped
        if spec.name not in ended and (spec.is_stopped or not was_stopped):
            ended -= {pre_start_name(spec.name, n + 1) for n in range(len(spec.depends_on))}
    return ended


def refuse_during_migration(
    before: Mapping[str, ServiceRecord],
    applied: Collection[ServiceSpec],
    replaced: set[str],
    call: WriteContext,
) -> None:
    """Refuse to replace services if that would stop a migration halfway.

    Raises:
        FailedPrecondition: Its context names the migration, for whose end a client can wait.
    """
    # `up migrate` deploys the job without the service that waits for it.
    migrations = list_migrations((*applied, *(record.spec for record in before.values())))
    for name in sorted(replaced & migrations & before.keys()):
        if call.is_service_working is not None and call.is_service_working(before[name]):
            target = f"{before[name].project}/{name}"
            raise FailedPrecondition(
                f"{target} is still running, and would be stopped halfway; nothing was changed",
                hint=f"deploy again when it has finished, or stop it with `dray down {target}`",
                context={"migration": name},
            )
