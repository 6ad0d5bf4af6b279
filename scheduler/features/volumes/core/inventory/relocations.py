"""Warns of a database server that would look for its files in another place than they are."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from typing import Final

from dray.compose.checks.databases import (
    find_chosen_directory,
    find_database_mounts,
    has_database_files,
    identify_server,
    is_known_server,
    locate_database,
)
from dray.model import JOB_KINDS, ContainerSpec, Mount, ServiceSpec
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot

_POSTGRES_HOME: Final = "/var/lib/postgresql"  # every image has its data directory below it
_FIX: Final = "Check the mount's target and the data directory; the files stay as they are"


def has_anonymous_database(spec: ServiceSpec) -> bool:
    """Return whether a service is a known database without a mount for its files."""
    container = spec.task.container
    return (
        spec.mode.kind not in JOB_KINDS
        and is_known_server(container)
        and has_database_files(container)
        and not find_database_mounts(container)
    )


def list_relocation_warnings(before: Snapshot, after: Snapshot, project: str) -> Iterator[str]:
    """Yield a warning for each deployed database whose data directory a write changes."""
    earlier = services_of(before, project)
    for name, record in services_of(after, project).items():
        if name not in earlier or earlier[name].revision == record.revision:
            continue
        old, new = earlier[name].spec.task.container, record.spec.task.container
        mounts = find_database_mounts(new)
        if mounts and has_anonymous_database(earlier[name].spec):
            yield (
                f"{name} may start empty: {mounts[0].target} does not get the database in its "
                "anonymous volume. `dray volume ls` lists that, and `dray volume cp` copies it"
            )
        for mount in find_database_mounts(old) if identify_server(old) else ():
            same = [other for other in mounts if other.source == mount.source]
            # Another source at the same target gets its own warning.
            is_replaced = not same and any(other.target == mount.target for other in mounts)
            if not is_replaced and _locate(old, mount) not in {_locate(new, m) for m in same}:
                yield (
                    f"{name} may start empty: its database is in {mount.source}, which was "
                    f"mounted at {mount.target}, and it now looks in another place. {_FIX}"
                )


def describe_misplaced_database(spec: ServiceSpec, mount: Mount, directory: str) -> str:
    """Return a warning if a server misses the database in a directory of a mount; empty: no."""
    container = spec.task.container
    is_server = identify_server(container) == "database" and mount in find_database_mounts(
        container
    )
    if not (directory and is_server):
        return ""
    expected = _locate(container, mount)
    # An image may choose a subdirectory of its own.
    is_open = expected in (".", None) and not find_chosen_directory(container)
    if directory == expected or (directory != "." and is_open):
        return ""
    found = posixpath.normpath(f"{mount.source}/{directory}")
    return f"{spec.name} may start empty: it does not look for its database in {found}. {_FIX}"


def _locate(container: ContainerSpec, mount: Mount) -> str | None:
    """Return a server's directory in a mount; None: a subdirectory that its image chooses."""
    is_home = posixpath.normpath(mount.target) == _POSTGRES_HOME
    if is_home and not find_chosen_directory(container):
        return None
    return locate_database(container, mount)
