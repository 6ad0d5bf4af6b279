"""Warns of a database server that would look for its files in another place than they are."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from typing import Final

from dray.data.databases import (
    find_chosen_directory,
    find_database_mounts,
    get_image_name,
    identify_server,
    locate_database,
    serves_database_files,
)
from dray.model import JOB_KINDS, ContainerSpec, Mount, ServiceSpec
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot

_POSTGRES_HOME: Final = "/var/lib/postgresql"  # every image has its data directory below it
_POSTGRES_DATA: Final = f"{_POSTGRES_HOME}/data"
_VERSIONED_SINCE: Final = 18  # from this version on, the images use `VERSION/docker`, not `data`
_POSTGRES_TAG: Final = re.compile(
    r"[^@]*:(?:[\d.]+-(?=pg))?(?:pg)?(\d{1,2})(?:[.a-z-][^/@]*)?(?:@.*)?"
)
_FIX: Final = "Check the mount's target and the data directory; the files stay as they are"


def has_anonymous_database(spec: ServiceSpec) -> bool:
    """Return whether a service is a known database without a mount for its files."""
    container = spec.task.container
    return (
        spec.mode.kind not in JOB_KINDS
        and serves_database_files(container)
        and not find_database_mounts(container)
    )


def list_relocation_warnings(before: Snapshot, after: Snapshot, project: str) -> Iterator[str]:
    """Yield a warning for each database whose data directory a write changes, or does not mount."""
    earlier = services_of(before, project)
    for name, record in services_of(after, project).items():
        if name in earlier and earlier[name].revision == record.revision:
            continue
        new = record.spec.task.container
        mounts = find_database_mounts(new)
        if unused := _describe_unused_mount(record.spec):
            yield unused
        if unused or name not in earlier:
            continue
        old = earlier[name].spec.task.container
        spec = earlier[name].spec
        if mounts and (has_anonymous_database(spec) or _describe_unused_mount(spec)):
            yield (
                f"{name} may start empty: {mounts[0].target} does not get the database in its "
                "anonymous volume. `dray volume ls` lists that, and `dray volume cp` copies it"
            )
            continue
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
    if unused := _describe_unused_mount(spec):
        return unused
    expected = _locate(container, mount)
    # An image may choose a subdirectory of its own.
    is_open = expected in (".", None) and not find_chosen_directory(container)
    if directory == expected or (directory != "." and is_open):
        return ""
    found = posixpath.normpath(f"{mount.source}/{directory}")
    return f"{spec.name} may start empty: it does not look for its database in {found}. {_FIX}"


def _describe_unused_mount(spec: ServiceSpec) -> str:
    """Return a warning if a mount is at the data directory of another PostgreSQL version."""
    container = spec.task.container
    tag = _POSTGRES_TAG.fullmatch(container.image.reference)
    is_official = get_image_name(container) in ("pgvector", "postgis", "postgres")
    if not (tag and is_official and identify_server(container)) or find_chosen_directory(container):
        return ""
    is_versioned = int(tag[1]) >= _VERSIONED_SINCE
    wrong = _POSTGRES_DATA if is_versioned else _POSTGRES_HOME
    right = _POSTGRES_HOME if is_versioned else _POSTGRES_DATA
    mounts = find_database_mounts(container)
    if [posixpath.normpath(mount.target) for mount in mounts] != [wrong]:
        return ""
    return (
        f"{spec.name} keeps its database in an anonymous volume, not in {mounts[0].source}, and "
        f"may start empty: PostgreSQL {tag[1]} needs the mount at {right}, not at {wrong}"
    )


def _locate(container: ContainerSpec, mount: Mount) -> str | None:
    """Return a server's directory in a mount; None: a subdirectory that its image chooses."""
    is_home = posixpath.normpath(mount.target) == _POSTGRES_HOME
    if is_home and not find_chosen_directory(container):
        return None
    return locate_database(container, mount)
