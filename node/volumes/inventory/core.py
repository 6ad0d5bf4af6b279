"""Decides whether two containers with the same database files would both run a server on them.

Backup tools and exporters mount those files too. So a container whose program is not a known
server counts as one only if a server runs in it, or beside another instance of itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dray.data.databases import get_image_name, identify_engine, identify_program
from dray.node.runtime.setups import ContainerSetup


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
    """

    setup: ContainerSetup
    directory: str
    name: str
    files: str = ""
    is_nested: bool = False
    served_engine: str = ""
    may_serve: bool = False


def find_rival(
    own: DatabaseUse, running: Sequence[DatabaseUse], *, is_job: bool = False
) -> DatabaseUse | None:
    """Return the running container beside which a task would be a second server, or None."""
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


def describe_rival(own: DatabaseUse, rival: DatabaseUse, *, is_tenant: bool) -> str:
    """Return which container uses a task's database, and how to stop it."""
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
    return f"{subject} uses the database in {data}, and two servers can corrupt it{fix}"
