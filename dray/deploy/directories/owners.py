"""Chooses the owners of local files in the cluster, so that it does not matter who deploys.

The owner of a checkout is an accident: 501 on a Mac, 1001 in CI. Any other owner of a file is a
user's decision, and is kept.
"""

from __future__ import annotations

import posixpath
import stat
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from dray.cluster.directories import EntryFlag, Manifest, is_public
from dray.compose.mounts.directory_plan import ShippedPath
from dray.model import ContainerSpec, FileMount, ProjectSpec, ServiceSpec

# Both the first user of a Linux host, and the one to which many entry points switch.
_USUAL_UID: Final = 1000
_MAC_GID: Final = 20  # "staff", the group of all users of macOS


def find_common_user(services: Iterable[ServiceSpec]) -> tuple[int, int] | None:
    """Return the ids of the user of all these services; None: they differ, or are not numbers."""
    users = {parse_user(service.task.container.user) for service in services}
    return users.pop() if len(users) == 1 else None


def choose_writer_user(path: ShippedPath, checkout_owner: tuple[int, int] | None) -> str | None:
    """Return the `writer_user` of a path's manifest."""
    writers = {
        name: service.task.container
        for name, service in path.services.items()
        if path.key and any(_list_written_parts(path, service))
    }
    users = {container.user for container in writers.values()} - {"", "0", "0:0", "root"}
    are_alike = len({item.user or item.image.reference for item in writers.values()}) == 1
    used_ids = {_USUAL_UID, *(n for user in users for n in parse_user(user) or ())} - {0}
    may_need_checkout_owner = not are_alike and not used_ids.isdisjoint(checkout_owner or ())
    if not writers or may_need_checkout_owner:
        return None
    return min(users, default="")


def list_access_warnings(path: ShippedPath, manifest: Manifest, label: str) -> Iterator[str]:
    """Yield a warning for each service that cannot write to its mount of a new volume."""
    entries = {entry.path: entry for entry in manifest.entries}
    root = manifest.entries[0]
    is_opened = root.mode & stat.S_IWOTH or root.flags & EntryFlag.OWNER_CHOSEN
    if manifest.writer_user == "" and root.gid == _MAC_GID and not is_opened:
        yield (
            f"{label} belongs to user {root.uid}, unless its image has a USER. Unlike on Docker "
            "Desktop, a program that starts as root and then switches to another user cannot "
            "write to it; use `chmod` or `chown` here for such a program"
        )
    for name, service in sorted(path.services.items()):
        user = parse_user(service.task.container.user)
        for part in sorted(set(_list_written_parts(path, service))):
            entry = entries.get(part.removeprefix("/"))
            if entry is None or user is None or not user[0] or entry.mode & stat.S_IWOTH:
                continue
            is_given = manifest.writer_user and not entry.flags & EntryFlag.OWNER_CHOSEN
            owner = parse_user(manifest.writer_user or "") if is_given else (entry.uid, entry.gid)
            is_in_group = owner and owner[1] == user[1] and entry.mode & stat.S_IWGRP
            if owner and owner[0] != user[0] and not is_in_group:
                shown = label if path.is_file else f"{label.rstrip('/')}{part}".rstrip("/")
                yield (
                    f"{name} runs as user {user[0]}, and cannot write to {shown}, which belongs "
                    f"to user {owner[0]}; use `chmod` or `chown` here, or add `:ro`"
                )


def settle_copy_owners(
    project: ProjectSpec,
    original: ProjectSpec,
    deployed: ProjectSpec | None,
    checkout_owner: tuple[int, int],
) -> ProjectSpec:
    """Return a project whose small read-only copies do not depend on the checkout's owner.

    Args:
        original: The project before configs and secrets took the place of its bind mounts.
        deployed: Its copies keep their owners; None: all tasks are new.
    """
    declared = {item.key for item in original.configs} | {item.key for item in original.secrets}
    earlier = {spec.name: spec.task.container for spec in deployed.services} if deployed else {}

    def settle(service: ServiceSpec) -> ServiceSpec:
        container, before = service.task.container, earlier.get(service.name)
        old = _index_files(before) if before and before.user == container.user else {}

        def settle_file(file: FileMount) -> FileMount:
            if file.source in declared:
                return file
            is_chosen = (file.uid, file.gid) != tuple(map(str, checkout_owner))
            previous = old.get(file.target)
            return choose_copy_owner(file, previous, container.user, is_chosen=is_chosen)

        settled = replace(
            container,
            configs=tuple(map(settle_file, container.configs)),
            secrets=tuple(map(settle_file, container.secrets)),
        )
        return replace(service, task=replace(service.task, container=settled))

    return replace(project, services=tuple(map(settle, project.services)))


def choose_copy_owner(
    file: FileMount, previous: FileMount | None, user: str, *, is_chosen: bool
) -> FileMount:
    """Return a read-only file with the owner that it gets in a container that runs as `user`.

    Args:
        is_chosen: Its local owner is a user's decision.
    """
    is_private = not is_public(file.mode)
    if is_chosen and is_private:
        return file
    if previous and (previous.source, previous.mode) == (file.source, file.mode):
        return previous
    ids = parse_user(user) if is_private else None
    return replace(file, uid=str(ids[0]), gid=str(ids[1])) if ids else file


def _index_files(container: ContainerSpec) -> dict[str, FileMount]:
    return {file.target: file for file in (*container.configs, *container.secrets)}


def _list_written_parts(path: ShippedPath, service: ServiceSpec) -> Iterator[str]:
    """Yield what a service mounts writable of a volume, such as "/" or "/uploads"."""
    for mount in service.task.container.mounts:
        source = f"{posixpath.normpath(mount.source)}/"
        if source.startswith(f"{path.path}/") and not mount.read_only:
            part = posixpath.basename(path.key) if path.is_file else source[len(path.path) :]
            yield f"/{part.strip('/')}"


def parse_user(user: str) -> tuple[int, int] | None:
    """Return the ids in a service's `user`; None: it is a name, or the image decides."""
    uid, _, gid = user.partition(":")
    is_number = uid.isdecimal() and len(user) <= 20
    return (int(uid), int(gid) if gid.isdecimal() else 0) if is_number else None
