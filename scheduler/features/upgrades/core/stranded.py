"""Refuses a rollback to a build that would neither apply a setting nor let it be removed."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from dray.errors import FailedPrecondition
from dray.scheduler.state.core.ingress.routes import list_routes
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import EntrySettings

# A build between releases has its commit's time in its version: 0.1.0.dev0+20270102050551.g70e288b2
_BUILD_TIME: Final = re.compile(r"\+(\d{14})\.g")
# The times of the first builds with each setting. Every release has them all.
_PROTECTION_DEFAULTS: Final = "20270101154345"
_SERVER_DIRECTORIES: Final = "20270102093716"
_ENTRY_NODES: Final = "20270102182613"
_CLOSED_ROUTES: Final = "20270105041400"


def check_nothing_is_stranded(snapshot: Snapshot, version: str, *, has_entry_command: bool) -> None:
    """Check that a version knows all settings that are in use.

    Args:
        has_entry_command: The leader has the setting `on_entry_change`.

    Raises:
        FailedPrecondition: It does not; the hint says how to remove them.
    """
    if (built := _BUILD_TIME.search(version)) is None:
        return
    settings = _list_settings(snapshot, has_entry_command=has_entry_command)
    if stranded := {name: remedy for since, name, remedy in settings if built[1] < since}:
        raise FailedPrecondition(
            f"dray {version} does not know these settings: {', '.join(stranded)}",
            hint=f"remove them first: {'; '.join(stranded.values())}",
        )


def _list_settings(
    snapshot: Snapshot, *, has_entry_command: bool
) -> Iterator[tuple[str, str, str]]:
    """Yield each setting in use: the first build with it, its name, and how to remove it."""
    if snapshot.protection and snapshot.protection.defaults:
        yield (
            _PROTECTION_DEFAULTS,
            "protection defaults",
            "`dray cluster protect [-p PROJECT] --reset`",
        )
    for key, record in snapshot.services.items():
        for mount in record.spec.task.container.mounts:
            if mount.server_directory is not None:
                path = mount.server_directory.key
                name = f"the server's directory {path} of {key.project}"
                yield _SERVER_DIRECTORIES, name, f"`dray up --place {path}=copy`"
        for route in list_routes(snapshot, key):
            if route.is_closed:
                remedy = f"deploy {key.project} without {route.url}, or without its restriction"
                yield _CLOSED_ROUTES, f"the closed route {route.url}", remedy
    if snapshot.web and snapshot.web.host and snapshot.web.allow:
        remedy = f"`dray web enable {snapshot.web.host} --allow any`"
        yield _CLOSED_ROUTES, "the dashboard's address list", remedy
    entry = snapshot.entry or EntrySettings()
    if entry.floating_addresses:
        yield _ENTRY_NODES, "floating addresses", "`dray ingress address rm ADDRESS`"
    if entry.health_port:
        yield _ENTRY_NODES, "the health port", "`dray ingress health-port off`"
    if snapshot.dns_zones:
        yield _ENTRY_NODES, "DNS names", "`dray ingress dns rm NAME`"
    if has_entry_command:
        yield _ENTRY_NODES, "on_entry_change", "restart each scheduler without on_entry_change"
