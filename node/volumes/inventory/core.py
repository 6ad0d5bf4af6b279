"""Decides whether two containers with the same database files would both run a server on them.

Backup tools and exporters mount those files too. So a container whose program is not a known
server counts as one only if a server runs in it, or beside another instance of itself.

The result is yes (`find_rival`), unknown (`find_possible_rival`) or no. It is unknown only if
something that could not be read might turn it into yes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from dray.data.databases import get_image_name, identify_engine, identify_program
from dray.node.runtime.setups import ContainerSetup

# With this label, a container starts although the result is unknown.
ACCEPT_UNKNOWN_LABEL: Final = ("x-dray.unreadable-data", "accept")
ANY_ENGINE: Final = "any database"  # stands for files or processes that could not be read


class Location(Enum):
    """Where a database may be, relative to the directory that is known of it."""

    EXACT = auto()
    AT_OR_BELOW = auto()
    ANYWHERE = auto()  # the path may be a link that could not be followed


@dataclass(frozen=True, slots=True)
class DatabaseUse:
    """A database directory that a container may write to.

    Attributes:
        directory: Its real path on the node.
        name: The volume or the host path that the container mounts.
        files: The database whose files were seen in it; empty: none.
        is_nested: It was only found somewhere below the mount.
        served_engine: The database whose server was seen to run on it in the container.
        may_serve: It may have a server that cannot be seen yet, as it has only just started.
        unread: What could not be read, and why. The other fields then assume the worst.
    """

    setup: ContainerSetup
    directory: str
    name: str
    files: str = ""
    is_nested: bool = False
    served_engine: str = ""
    may_serve: bool = False
    unread: str = ""
    location: Location = Location.EXACT


def may_share_files(first: DatabaseUse, second: DatabaseUse) -> bool:
    """Return whether two uses are, or may be, of the same directory."""
    return first.directory == second.directory or any(
        outer.location is Location.ANYWHERE
        or (
            outer.location is Location.AT_OR_BELOW
            and inner.directory.startswith(f"{outer.directory}/")
        )
        for outer, inner in ((first, second), (second, first))
    )


def find_possible_rival(
    own: DatabaseUse, running: Sequence[DatabaseUse], *, is_job: bool
) -> DatabaseUse | None:
    """Return a running container that is a rival if what could not be read is a database."""
    servers = [use for use in running if not use.unread and _get_engine(use)]
    for other in running:
        if not (own.unread or other.unread) or not may_share_files(own, other):
            continue
        assumed = replace(other, directory=own.directory)
        if other.served_engine == ANY_ENGINE:
            assumed = replace(assumed, served_engine=_get_engine(own) or ANY_ENGINE)
        if _choose_rival(own, [assumed, *servers], is_job=is_job) is assumed:
            return other
    return None


def find_rival(
    own: DatabaseUse, running: Sequence[DatabaseUse], *, is_job: bool = False
) -> DatabaseUse | None:
    """Return the running container beside which a task would be a second server, or None."""
    known = [use for use in running if not use.unread]
    return None if own.unread else _choose_rival(own, known, is_job=is_job)


def _choose_rival(
    own: DatabaseUse, running: Sequence[DatabaseUse], *, is_job: bool
) -> DatabaseUse | None:
    others = [
        use
        for use in running
        if use.directory == own.directory and use.setup.task_id != own.setup.task_id
    ]
    engine = _get_engine(own)
    servers = [use for use in others if _get_engine(use)]
    if rival := next((use for use in servers if _get_engine(use) == engine), None):
        return rival
    if is_job:
        return None
    # Beside a server, all other programs are its tools.
    for other in servers or others:
        is_predecessor = not other.setup.task_id and other.setup.service == own.setup.service
        is_unknown = not (engine or identify_engine(other.setup.spec))
        if is_predecessor or (is_unknown and _is_same_program(own, other)):
            return other
    return None


def _get_engine(use: DatabaseUse) -> str:
    return identify_engine(use.setup.spec) or use.served_engine


def _is_same_program(own: DatabaseUse, other: DatabaseUse) -> bool:
    first, second = own.setup, other.setup
    is_replica = (first.project, first.service) == (second.project, second.service)
    if is_replica and other.served_engine:
        return True
    if get_image_name(first.spec) != get_image_name(second.spec):
        return False
    # An all-in-one image has its database below the mount, but so does a file browser.
    if (own.is_nested or other.is_nested) and not (
        (other.served_engine or other.may_serve)
        and (is_replica or identify_program(first.spec) == identify_program(second.spec))
    ):
        return False
    if second.task_id and first.project == second.project:  # one file: they share it on purpose
        return first.service == second.service and bool(own.files)
    return _list_targets(own) == _list_targets(other) and (
        not second.task_id or first.service == second.service or bool(own.files)
    )


def _list_targets(use: DatabaseUse) -> set[str]:
    return {mount.target for mount in use.setup.spec.mounts if mount.source == use.name}


def describe_predecessor(other: ContainerSetup, *, is_tenant: bool) -> str:
    """Return that a container of Compose writes to a task's files, and how to stop it."""
    if is_tenant:
        return "another container still writes to its files"
    return (
        f"Compose's container {other.name} still writes to its files; "
        f"run `docker stop {other.name}` on the node"
    )


def describe_rival(own: DatabaseUse, rival: DatabaseUse, *, is_tenant: bool) -> str:
    """Return which container uses or may use a task's database, and how to stop it."""
    other, data = rival.setup, own.name if own.name.startswith("/") else f"volume {own.name}"
    service = f"{other.project}/{other.service}"
    if other.task_id and (other.project, other.service) == (own.setup.project, own.setup.service):
        subject, fix = f"another task of {service}", "; keep one replica, and `order: stop-first`"
    elif is_tenant:
        subject, fix = "another container", ""
    elif other.task_id:
        subject, fix = service, f"; run `dray stop {service}`"
    else:
        subject, fix = f"container {other.name}", f"; run `docker stop {other.name}` on the node"
    if unread := own.unread or rival.unread:
        return (
            f"the node cannot tell whether {subject} runs a database in {data}, because it cannot "
            f"read {unread}; repair that, stop that container, or start anyway with the label "
            f"`{'='.join(ACCEPT_UNKNOWN_LABEL)}`"
        )
    return f"{subject} uses the database in {data}, and two servers can corrupt it{fix}"
