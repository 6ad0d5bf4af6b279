"""Decides what a sync may fetch and deploy, from the rights that its user has now."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from ipaddress import ip_address

from dray.errors import PermissionDenied
from dray.scheduler.access.core.permissions import may_change
from dray.scheduler.features.sync.core.remote import Transport, parse_remote
from dray.scheduler.planning.scaling.metric_values import is_host_allowed
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Role, User


def authorize_sync(snapshot: Snapshot, sync: SyncRecord) -> User | None:
    """Return the user that a sync acts as; None in a cluster without users.

    Raises:
        PermissionDenied: That user is gone, or may not deploy this project from this URL.
    """
    if not sync.user and snapshot.authority is None:
        return None
    user = snapshot.users.get(sync.user)
    hint = "another user can take it over with `dray sync add --replace`"
    if not sync.user:
        raise PermissionDenied("the sync was added without a user", hint=hint)
    if user is None or user.created_unix_s != sync.user_created_unix_s:
        raise PermissionDenied(f"the sync's user {sync.user} was removed", hint=hint)
    if not may_change(user, sync.project):
        raise PermissionDenied(f"{user.name} may not change the project {sync.project}", hint=hint)
    transport = parse_remote(sync.spec.url).transport
    if transport in (Transport.FILE, Transport.HTTP) and not is_admin(user):
        raise PermissionDenied(
            "only an admin's sync may use a manager's files or plain http",
            hint="use an https or ssh URL",
        )
    return user


def is_admin(user: User | None) -> bool:
    """Return whether a user is unrestricted, as everyone is in a cluster without users."""
    return user is None or user.role is Role.ADMIN


def restrict_to_project(user: User, project: str) -> User:
    """Return a user with at most a deployer's rights to one project."""
    role = user.role if user.role.is_project_scoped else Role.DEPLOYER
    return replace(user, role=role, projects=(project,))


def check_addresses(host: str, addresses: Sequence[str], allowed_hosts: Sequence[str]) -> None:
    """Refuse a private server that is not listed: the leader reaches more than its users do."""
    if is_host_allowed(host, allowed_hosts):
        return
    for text in addresses:
        address = ip_address(text)
        address = getattr(address, "ipv4_mapped", None) or address
        if not address.is_global and not is_host_allowed(str(address), allowed_hosts):
            raise PermissionDenied(
                f"{host} has a private address",
                hint="an admin can allow it with the scheduler setting sync_hosts",
            )
