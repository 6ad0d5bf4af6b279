"""Decides with whose rights a task uses Docker's socket.

Every user who has changed a service may have left code in it. So each revision inherits the *socket
users* of the one that it is made from, and its tasks get only the rights that all of them have.
`exec` and `cp` store nothing, and are refused to a user with fewer rights than the task.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from dray.access.identity import Identity, IdentityKind
from dray.cluster.docker_sockets import Access, access_of, reaches_docker
from dray.errors import PermissionDenied, ResourceExhausted
from dray.model import ServiceKey, ServiceRecord, SocketUser
from dray.names import TaskId
from dray.scheduler.access.core.node_logins import NAME_PREFIX
from dray.scheduler.access.core.permissions import (
    Caller,
    has_lost_rights,
    matches_project_patterns,
    may_change,
)
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import EngineAccess, Role, User

_SOCKET_USERS_MAX: Final = 100
_ROLES_LOWEST_FIRST: Final = (Role.TENANT, Role.VIEWER, Role.OPERATOR, Role.DEPLOYER, Role.ADMIN)


def assign_socket_users(
    snapshot: Snapshot,
    record: ServiceRecord,
    sources: Iterable[ServiceRecord | None],
    calling_task: TaskId | None,
) -> ServiceRecord:
    """Return a new revision with its socket users.

    Args:
        snapshot: The store before the write.
        sources: The revisions that it replaces or copies.
        calling_task: The task that writes through its socket, and so passes its own limits on.

    Raises:
        ResourceExhausted: Too many users with different projects have changed the service.
    """
    if not record.by or not reaches_docker(record.spec.task.container):
        return record
    writer = snapshot.users.get(record.by)
    inherited = {
        entry.name: entry
        for source in (*sources, _find_task_record(snapshot, calling_task))
        if source is not None
        for entry in _list_socket_users(snapshot, source)
    }
    kept = [
        entry
        for entry in inherited.values()
        if writer is None or not _may_take_over(snapshot, writer, entry, record)
    ]
    others = filter(None, (snapshot.users.get(entry.name) for entry in kept))
    if writer is None or not any(_has_all_rights(writer, other) for other in others):
        kept.append(_describe_user(snapshot, record.by))
    if len(kept) > _SOCKET_USERS_MAX:
        raise ResourceExhausted(
            f"more than {_SOCKET_USERS_MAX} users with different projects have changed "
            f"{record.project}/{record.spec.name}, which has Docker's socket",
            hint="remove the service, and deploy it again",
        )
    return replace(record, socket_users=tuple(kept))


def resolve_task_caller(snapshot: Snapshot, record: ServiceRecord, access: Access) -> Caller:
    """Return the caller that a task of this revision is: its least privileged socket user.

    Raises:
        PermissionDenied: Its tenant has lost the project, or its tenants have different rights.
    """
    names = [entry.name for entry in _list_socket_users(snapshot, record)]
    removed = [name for name in names if name not in snapshot.users]
    if person := next((name for name in removed if not name.startswith(NAME_PREFIX)), None):
        return Caller(Identity(IdentityKind.USER, person), None, access)
    # A proxy that a node's script has updated must still find other projects' containers.
    users = [replace(user, node_id=None) for user in map(snapshot.users.get, names) if user]
    if removed:  # it must also outlast that node, though only as a reader
        users = [user for user in users if user.role not in (Role.ADMIN, Role.DEPLOYER)]
    if all(user.role is not Role.TENANT for user in users):
        # Tenants reach it through the project's volumes and images, whoever deployed it.
        users += [
            user
            for user in snapshot.users.values()
            if user.role is Role.TENANT and may_change(user, record.project)
        ]
    if not users:  # the revision has no author, as before the cluster had users
        return Caller(Identity(IdentityKind.USER, ""), User("", Role.VIEWER), access)
    user = _intersect_rights(users, ServiceKey(record.project, record.spec.name))
    if not may_change(user, record.project):
        if user.role is Role.TENANT:
            raise PermissionDenied("the tenant who deployed this task no longer has its project")
        user = replace(user, role=Role.VIEWER, projects=())
    return Caller(Identity(IdentityKind.USER, user.name), user, access)


def check_may_enter(snapshot: Snapshot, record: ServiceRecord, user_name: str) -> None:
    """Refuse `exec` and `cp` into a container whose socket has rights that the user lacks.

    Raises:
        PermissionDenied: It has such rights.
    """
    user = snapshot.users.get(user_name)
    if user is None or user.role is Role.ADMIN or not reaches_docker(record.spec.task.container):
        return
    if user.node_id:  # `docker exec` on its node does the same
        return
    entries = _list_socket_users(snapshot, record)
    if user.role is not Role.TENANT and not (entries and _can_change_cluster(record)):
        return
    owners = filter(None, (snapshot.users.get(entry.name) for entry in entries))
    if not any(_has_all_rights(user, owner) for owner in owners):
        name = f"{record.project}/{record.spec.name}"
        raise PermissionDenied(
            f"{name} has Docker's socket with rights that {user.name} does not have",
            hint=f"`dray restart {name}` permanently limits it to your rights",
        )


def decide_engine_access(caller: Caller) -> EngineAccess:
    """Return what a Docker API socket may pass to its engine for an authorized caller."""
    user, task = caller.user, caller.task_access
    if user is not None and user.role is Role.TENANT:
        return EngineAccess.NONE
    if task is not None and task.is_read_only:
        return EngineAccess.READ
    if user is None or not user.name or user.role in (Role.ADMIN, Role.DEPLOYER):
        return EngineAccess.FULL
    return EngineAccess.READ


def _list_socket_users(snapshot: Snapshot, record: ServiceRecord) -> Sequence[SocketUser]:
    """Return a revision's socket users; one that stores none has the user who made it."""
    if record.socket_users or not record.by:
        return record.socket_users
    return (_describe_user(snapshot, record.by),)


def _describe_user(snapshot: Snapshot, name: str) -> SocketUser:
    role = user.role if (user := snapshot.users.get(name)) else Role.DEPLOYER
    return SocketUser(name, is_admin=role is Role.ADMIN, is_tenant=role is Role.TENANT)


def _find_task_record(snapshot: Snapshot, task_id: TaskId | None) -> ServiceRecord | None:
    if task_id is None:
        return None
    tasks = (task for assignment in snapshot.assignments.values() for task in assignment.tasks)
    task = next((task for task in tasks if task.task_id == task_id), None)
    return snapshot.service_revision(task.slot.service_key, task.service_revision) if task else None


def _may_take_over(
    snapshot: Snapshot, writer: User, entry: SocketUser, record: ServiceRecord
) -> bool:
    """Return whether the writer of a revision replaces one of its inherited socket users."""
    user = snapshot.users.get(entry.name)
    if user is not None and may_change(user, record.project):
        return _has_all_rights(user, writer)
    # The user has left the project. The service needs a successor, but not one of a higher role.
    if entry.is_tenant:
        return writer.role is Role.TENANT
    return entry.is_admin or writer.role is not Role.ADMIN or not _can_change_cluster(record)


def _can_change_cluster(record: ServiceRecord) -> bool:
    access = access_of(record.spec.task.container)
    return access is not None and not access.is_read_only


def _has_all_rights(user: User, other: User) -> bool:
    return not has_lost_rights(before=other, after=user)


def _intersect_rights(users: Sequence[User], service: ServiceKey) -> User:
    """Return the least privileged user, with only the projects that all the users have."""
    ranked = sorted(users, key=lambda user: (_ROLES_LOWEST_FIRST.index(user.role), user.name))
    lowest = ranked[0]
    for user in ranked[1:]:
        if not _has_all_rights(user, lowest) and _has_all_rights(lowest, user):
            lowest = user
    # Handlers look a tenant up by name, so a narrowed copy would not hide anything.
    if not all(_has_all_rights(user, lowest) for user in users if user.role is Role.TENANT):
        raise PermissionDenied(
            f"tenants with different rights share {service.project}/{service.service}, "
            "so it cannot use Docker's socket",
            hint="deploy it in a project of one tenant",
        )
    if all(_has_all_rights(user, lowest) for user in users):
        return lowest
    scopes = [user.projects for user in users if user.role.is_project_scoped]
    patterns = {service.project}.union(*scopes)
    shared = (p for p in patterns if all(matches_project_patterns(p, scope) for scope in scopes))
    return replace(lowest, projects=tuple(sorted(shared)))
