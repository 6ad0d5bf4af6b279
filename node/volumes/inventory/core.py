"""Decides whether two containers with the same database files would both run a server on them.

Backup tools and exporters mount those files too. So a container whose program is not a known
server counts as one only beside another instance of itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dray.compose.checks.databases import get_image_name, identify_engine
from dray.node.runtime.setups import ContainerSetup


@dataclass(frozen=True, slots=True)
class DatabaseUse:
    """A database directory that a container may write to.

    Attributes:
        directory: Its real path on the node.
        name: The volume or the host path that the container mounts.
        has_files: A database's files were seen in it.
        is_nested: It was only found somewhere below the mount.
    """

    setup: ContainerSetup
    directory: str
    name: str
    has_files: bool = False
    is_nested: bool = False


def find_rival(
    own: DatabaseUse, running: Sequence[DatabaseUse], *, is_job: bool = False
) -> DatabaseUse | None:
    """Return the running container beside which a task would be a second server, or None."""
    others = [
        use
        for use in running
        if use.directory == own.directory and use.setup.task_id != own.setup.task_id
    ]
    engine = identify_engine(own.setup.spec)
    servers = [use for use in others if identify_engine(use.setup.spec)]
    if rival := next((use for use in servers if identify_engine(use.setup.spec) == engine), None):
        return rival
    if is_job:
        return None
    # Beside a known server, all other programs are its tools.
    for other in servers or others:
        is_predecessor = not other.setup.task_id and other.setup.service == own.setup.service
        if is_predecessor or (not (engine or servers) and _is_same_program(own, other)):
            return other
    return None


def _is_same_program(own: DatabaseUse, other: DatabaseUse) -> bool:
    first, second = own.setup, other.setup
    if own.is_nested or other.is_nested:
        return False
    if get_image_name(first.spec) != get_image_name(second.spec):
        return False
    if second.task_id and first.project == second.project:  # one file: they share it on purpose
        return first.service == second.service and own.has_files
    return _list_targets(own) == _list_targets(other) and (
        not second.task_id or first.service == second.service or own.has_files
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
