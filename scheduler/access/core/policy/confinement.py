"""Decides how nodes confine a new service revision."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from dray.access.allowances import may_use_node_image
from dray.model import Confinement, ServiceRecord, ServiceSpec
from dray.scheduler.access.core.permissions import may_change
from dray.scheduler.access.core.policy.limits import combine_default_limits
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Role, User

__all__ = ["decide_confinement", "has_tenant", "list_tenants"]


def has_tenant(snapshot: Snapshot, project: str) -> bool:
    """Return whether any tenant may change a project, and so run commands in its containers."""
    return bool(list_tenants(snapshot, project))


def list_tenants(snapshot: Snapshot, project: str) -> list[User]:
    """Return the tenants who may change a project."""
    users = snapshot.users.values()
    return [user for user in users if user.role is Role.TENANT and may_change(user, project)]


def decide_confinement(
    spec: ServiceSpec,
    base: ServiceRecord | None,
    tenant: User | None,
    project_tenants: Collection[User],
) -> Confinement | None:
    """Return the confinement of a new revision.

    An image is trusted as much as the user who chose it. So an admin's restart does not start an
    image that the tenant was refused, and a tenant can scale a service that an admin deployed.

    Args:
        spec: The new revision.
        base: The revision that it follows or restores; None: the service is new.
        tenant: Its author; None: a user of another role.
        project_tenants: See `list_tenants`. Their default limits apply to any author's revision.
    """
    is_by_tenant = has_project_image = tenant is not None
    if base is not None:
        if base.spec.pinned_image.reference == spec.pinned_image.reference:
            has_project_image = base.has_project_image
        if base.confinement and replace(base.spec.task, force=spec.task.force) == spec.task:
            is_by_tenant |= base.confinement.is_by_tenant
    if tenant is not None and may_use_node_image(tenant, spec.task.container.image.reference):
        has_project_image = False
    if project_tenants or is_by_tenant or has_project_image:
        defaults = combine_default_limits(project_tenants, spec)
        return Confinement(is_by_tenant, has_project_image, defaults)
    return None
