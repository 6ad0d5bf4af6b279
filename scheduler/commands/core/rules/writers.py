"""Refuses a write that would put a second writer on data which only one may use.

Only what a write adds is refused: a project that has such a conflict already can still be deployed,
scaled down and repaired.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from dray.errors import FailedPrecondition
from dray.model import JOB_KINDS, ServiceKey, ServiceRecord
from dray.scheduler.planning.reconcile.data.database_servers import (
    ServerConflict,
    is_active,
    list_server_conflicts,
)
from dray.scheduler.planning.reconcile.data.users import list_data_mounts
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot


def check_database_servers(before: Snapshot, after: Snapshot, project: str) -> None:
    """Refuse a change of a project that adds a second database server to a volume.

    Raises:
        FailedPrecondition: With the service's path in `context["field"]`.
    """
    conflicts = _list_conflicts(after, project)
    known = _list_conflicts(before, project) if conflicts else {}
    for conflict, count in sorted(conflicts.items()):
        if count > known.get(conflict, 0):
            raise _build_server_error(before, after, project, conflict, count)


def _list_conflicts(snapshot: Snapshot, project: str) -> dict[ServerConflict, int]:
    records = services_of(snapshot, project, with_runs=True).values()
    return list_server_conflicts(snapshot, records, with_autoscaling=True)


def _build_server_error(
    before: Snapshot, after: Snapshot, project: str, conflict: ServerConflict, count: int
) -> FailedPrecondition:
    def rank(key: ServiceKey) -> tuple[bool, bool]:
        return key.project == project, before.services.get(key) != after.services[key]

    old, new = sorted((conflict.first, conflict.second), key=rank)
    spec, other = after.services[new].spec, f"{old.project}/{old.service}"
    where = f"on {_describe_data(conflict.name)}, and corrupt its data"
    if old == new:
        message = f"{new.service} would run {count} database servers {where}"
        hint = (
            "remove `x-dray.autoscale`, or set its maximum to 1"
            if spec.dray.autoscale
            else "keep one replica, or give each its own volume with `max_replicas_per_node: 1`"
        )
    elif spec.dray.run is not None:
        message = f"this run would be a second database server beside {other} {where}"
        hint = (
            f"name a client as its command, use `dray exec {other}`, or `dray stop {other}` first"
        )
        return FailedPrecondition(message, hint=hint)
    else:
        message = f"{project}/{new.service} and {other} would both run a database server {where}"
        hint = f"give each its own volume, or `dray stop {other}` first"
        if (
            old.project == project
            and old in before.services
            and not after.services[old].spec.dray.run
        ):
            hint = f"if {old.service} was renamed, deploy with --remove-orphans; otherwise {hint}"
    return FailedPrecondition(message, hint=hint, context={"field": f"services.{new.service}"})


def check_orphan_takeover(
    before: Snapshot, after: Snapshot, project: str, orphans: Collection[str]
) -> None:
    """Refuse that a service begins to write to the data of one that its file no longer has.

    That is what a rename looks like, and it cannot be known whether the program tolerates a second
    writer.

    Raises:
        FailedPrecondition: With the service's path in `context["field"]`.
    """
    if not orphans:
        return
    old, new = services_of(before, project), services_of(after, project)
    owners = {
        data: name
        for name in sorted(new.keys() & orphans)
        for data in _list_written(after, new[name])
    }
    for name in sorted(new.keys() - orphans) if owners else ():
        shared = set(_list_written(before, old[name])) if name in old else set()
        for data in _list_written(after, new[name]):
            if data in owners and data not in shared:
                orphan = owners[data]
                raise FailedPrecondition(
                    f"{name} would write to {_describe_data(data)} beside {orphan}, which is no "
                    "longer in the file but keeps running",
                    hint=f"deploy with --remove-orphans to stop {orphan} first; if they share it "
                    f"on purpose, put {orphan} back into the file",
                    context={"field": f"services.{name}"},
                )


def _list_written(snapshot: Snapshot, record: ServiceRecord) -> Iterator[str]:
    """Yield the names of the data that a long-running service writes to."""
    if is_active(record) and record.spec.mode.kind not in JOB_KINDS:
        mounts = list_data_mounts(snapshot, record)
        yield from (mount.expand(1) for mount in mounts if mount.is_written)


def _describe_data(name: str) -> str:
    return name if name.startswith("/") else f"volume {name}"
