"""Decides whether a task can start its container again, and whether a running one must restart.

A task's definition never changes, but what the node resolves for it can: the paths behind its
mounts, its address, and the containers whose namespaces it shares. Docker cannot change those in an
existing container. The module is pure.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Sequence
from typing import Final

from dray.model import MountKind
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.runtime.core.exits import KILLED_EXIT_CODE
from dray.node.runtime.interface import Container, ContainerRequest, RefusalKind, Refused

REMOVED_REASON: Final = "its stopped container was removed"
START_REFUSALS_MAX: Final = 2  # in a row; a single one may be a passing fault of the engine
_CONSEQUENCE: Final = ", so it has a new one, without the files outside its mounts"


def describe_replacement(cause: str) -> str:
    """Return the reason for users when a container that was to be kept is replaced."""
    return cause + _CONSEQUENCE


def describe_damage(damage: str) -> str:
    """Return the reason for users when a damaged container is replaced."""
    return f"{describe_replacement('its container is damaged')}; the old one stays: {damage}"


def blames_container(refused: Refused, *, has_run: bool) -> bool:
    """Return whether a new container might start where this one was refused.

    A program or a user that is missing after a run has gone from the container's own files.
    """
    lost = (RefusalKind.COMMAND_NOT_FOUND, RefusalKind.COMMAND_NOT_EXECUTABLE, RefusalKind.INVALID)
    is_suspect = refused.kind is RefusalKind.OTHER or (has_run and refused.kind in lost)
    return is_suspect and not refused.retryable


def find_replacement_cause(
    container: Container, request: ContainerRequest, owner_ids: Collection[str]
) -> str:
    """Return why a container would not work as a new one for this request; empty: it would.

    Args:
        owner_ids: The containers whose namespaces the request shares.
    """
    if not container.joined_ids.issuperset(owner_ids):
        return "its container shares the namespace of one that was replaced"
    address = request.network.ipv4_address
    if container.requested_address not in ("", address):
        return f"its container has lost the address {container.requested_address}"
    sources = {posixpath.normpath(key): value for key, value in container.mount_sources}
    wanted = [(target, source) for source, target in request.files]
    wanted += [
        (mount.target, mount.source)
        for mount in request.spec.mounts
        # An engine before version 26 has got the part of a volume as a bind mount.
        if mount.kind in (MountKind.BIND, MountKind.VOLUME)
        and not (mount.volume and mount.volume.subpath)
    ]
    for target, source in wanted:
        present = sources.get(posixpath.normpath(target))
        if source and present and posixpath.normpath(present) != posixpath.normpath(source):
            return f"its container has an outdated mount at {target}"
    return ""


def has_current_namespace(follower: Container, owners: Sequence[Container]) -> bool:
    """Return whether a container shares the namespace of one of a service's running containers."""
    return any(
        owner.container_id in follower.joined_ids
        and owner.started_unix_s <= follower.started_unix_s
        for owner in owners
    )


def may_have_lost_pid_namespace(work: AttemptSpec, exited: Container) -> bool:
    """Return whether a service's exit looks like the end of the PID namespace that it shares.

    The kernel kills its processes before the owner's exit is known, so the owner shows nothing yet.
    """
    entry = work.spec_entry
    is_follower = entry.template.container.security.pid_mode.startswith("service:")
    is_killed = exited.exit_code == KILLED_EXIT_CODE and not exited.oom_killed
    return is_follower and is_killed and not entry.is_job
