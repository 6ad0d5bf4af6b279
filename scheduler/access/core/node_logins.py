"""Keeps the login through which the users of a node's Docker socket reach its imported projects.

The login is a stored deployer with a `node_id`, so `dray user ls` and `dray user rm` apply to it.
Only its node gets certificates for it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from dray.errors import PermissionDenied
from dray.images import full_name, repository_of
from dray.model import NodeRecord, StoreRevision
from dray.names import NodeId
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import node_key, user_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Put, Txn
from dray.views import Role, StorageRemoval, StoredVolume, User

NAME_PREFIX: Final = "node:"  # `dray user add` accepts no colon
_IMAGE_ID: Final = re.compile(r"(sha256:)?[0-9a-f]+")  # it does not show whose image it is
_UNCHANGED: Final = Txn((), ())


def find_node_login(snapshot: Snapshot, node_id: NodeId) -> User | None:
    """Return a node's login, if it has one."""
    return next((user for user in snapshot.users.values() if user.node_id == node_id), None)


def choose_login_name(snapshot: Snapshot, node: NodeRecord) -> str:
    """Return the name that a node's login has, or would get."""
    if login := find_node_login(snapshot, node.node_id):
        return login.name
    namesake = snapshot.users.get(name := NAME_PREFIX + node.name)
    # A node that has joined again under another name keeps its login.
    return f"{name}-{node.node_id[:6]}" if namesake and namesake.node_id in snapshot.nodes else name


def grant_project(snapshot: Snapshot, node: NodeRecord, project: str, now_unix_s: float) -> Txn:
    """Return the write that adds a project to a node's login, which it creates if necessary."""
    login = find_node_login(snapshot, node.node_id) or User(
        choose_login_name(snapshot, node),
        Role.DEPLOYER,
        created_unix_s=now_unix_s,
        valid_from_unix_s=now_unix_s,
        node_id=node.node_id,
    )
    if project in login.projects:
        return _UNCHANGED
    key, projects = user_key(login.name), tuple(sorted((*login.projects, project)))
    compares = (_compare(snapshot, key), _compare(snapshot, node_key(node.node_id)))
    return Txn(compares, (Put(key, encode(replace(login, projects=projects))),))


def withdraw_project(snapshot: Snapshot, node_id: NodeId, project: str) -> Txn:
    """Return the write that takes a project from a node's login; the last one ends the login."""
    login = find_node_login(snapshot, node_id)
    if login is None or project not in login.projects:
        return _UNCHANGED
    key, others = user_key(login.name), tuple(name for name in login.projects if name != project)
    write = Put(key, encode(replace(login, projects=others))) if others else Delete(key)
    return Txn((_compare(snapshot, key),), (write,))


def limit_removal(
    snapshot: Snapshot, name: str, removal: StorageRemoval, stored: Iterable[StoredVolume]
) -> StorageRemoval:
    """Return a login's removal without the images that other projects need.

    Args:
        stored: The volumes of the node.

    Raises:
        PermissionDenied: It names anything but images and volumes of the login's projects.
    """
    projects = login.projects if (login := snapshot.users.get(name)) else ()
    own = {volume.name for volume in stored if volume.project in projects}
    own -= {
        pin.volume
        for pin in snapshot.volume_pins.values()
        if pin.project not in projects and not pin.is_removed
    }
    if not projects or removal.build_cache or not own.issuperset(removal.volumes):
        raise PermissionDenied(f"{name} may remove only the volumes and images of its projects")
    needed = {
        repository_of(full_name(image))
        for key, record in snapshot.services.items()
        if key.project not in projects
        for image in (record.spec.task.container.image.reference, *record.local_image_names)
    }
    images = (
        image
        for image in removal.images
        if not _IMAGE_ID.fullmatch(image) and repository_of(full_name(image)) not in needed
    )
    return replace(removal, images=tuple(images))


def _compare(snapshot: Snapshot, key: str) -> Compare:
    revision = snapshot.mod_revisions.get(key, StoreRevision(0))
    return Compare(key, CompareField.MOD_REVISION, revision)
