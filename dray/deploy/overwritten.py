"""Warns when two concurrent `dray up` commands for one project overwrite each other.

Of two files applied at about the same time, the later one wins. A conflict is detected from
durations alone: the time between the two revisions by the cluster's clock, and the time since the
file was read. So the local clock may be wrong.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.compose.changes.diff import CONTENT_PATH_PATTERN
from dray.errors import DrayError, NotFound
from dray.views import ChangeKind, ServiceChange
from dray.views.text import RESTART_PATH, change_lines

if TYPE_CHECKING:
    from dray.client import Client
    from dray.deploy.options import DeployOutput


SERVICES_CHECKED_MAX: Final = 50  # each may take a call, and nobody reads more
_NOT_APPLIED_CHANGE_KINDS: Final = (ChangeKind.REMOVED, ChangeKind.KEPT)


async def warn_if_changed_by_others(
    client: Client,
    output: DeployOutput,
    project: str,
    changes: Sequence[ServiceChange],
    *,
    is_confidential: bool = False,
) -> bool:
    """Return whether others have changed the applied services since, and warn if so.

    Args:
        is_confidential: Hide the values of changes.
    """
    applied = [change for change in changes if change.kind not in _NOT_APPLIED_CHANGE_KINDS]
    is_replaced = False
    with contextlib.suppress(DrayError):  # only a warning depends on it
        revisions = await _fetch_revisions(client, project) if applied else {}
        for change in applied[:SERVICES_CHECKED_MAX]:
            name = f"{project}/{change.service}"
            if (newest := revisions.get(change.service)) is None:
                output.warn(f"{name} was removed by somebody else meanwhile")
                is_replaced = True
                continue
            if newest <= change.revision:
                continue
            lines = await _fetch_diff_lines(
                client,
                project,
                change.service,
                change.revision,
                newest,
                is_confidential=is_confidential,
            )
            if lines:
                output.warn(
                    f"{name} was changed by somebody else meanwhile, and differs from this file:"
                )
                is_replaced = True
            for line in lines:
                output.warn(line)
    return is_replaced


async def _fetch_revisions(client: Client, project: str) -> dict[str, int]:
    """Return the newest revision of each service."""
    try:
        services = (await client.list_services(project)).services
    except NotFound:
        return {}
    return {service.record.spec.name: service.record.revision for service in services}


async def _fetch_diff_lines(
    client: Client, project: str, service: str, before: int, after: int, *, is_confidential: bool
) -> list[str]:
    """Return what differs between two revisions; 0: the one before. Restarts are no difference."""
    try:
        reply = await client.diff_revisions(project, service, before or after - 1, after)
    except NotFound:  # its first one, or the one before is no longer kept
        return []
    changes = tuple(
        change
        for change in reply.changes
        # A deployment keeps a value that `dray secrets set` has stored.
        if change.path != RESTART_PATH and not CONTENT_PATH_PATTERN.fullmatch(change.path)
    )
    update = ServiceChange(service, ChangeKind.UPDATED, changes=changes)
    return (
        change_lines(project, [update])[1:]
        if not is_confidential
        else [f"    {c.path}" for c in changes]
    )
