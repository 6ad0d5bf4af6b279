"""Confines a tenant's services: how nodes isolate them, and their default and maximum limits."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from dray.access.allowances import may_use_node_image
from dray.compose.checks.engine import CPU_MILLIS_MIN, MEMORY_BYTES_MIN
from dray.errors import InvalidRequest, PermissionDenied
from dray.model import Confinement, ContainerLimits, ServiceRecord, ServiceSpec
from dray.scheduler.access.core.permissions import may_change
from dray.scheduler.store.core.snapshot import Snapshot
from dray.units import format_bytes, format_cpus
from dray.views import Role, User

_CPU_PERIOD_US: Final = 100_000  # Docker's default
_NO_LIMITS: Final = ContainerLimits()


class _Resource(NamedTuple):
    """A field of `ContainerLimits`, its key in Compose files and flags, and the valid amounts."""

    field: str
    key: str
    format: Callable[[int], str]
    amounts: range


_CPU: Final = _Resource("cpu_millis", "cpus", format_cpus, range(CPU_MILLIS_MIN, 10**9 + 1))
_MEMORY: Final = _Resource(
    "memory_bytes", "memory", format_bytes, range(MEMORY_BYTES_MIN, 2**60 + 1)
)
_PIDS: Final = _Resource("pids", "pids", str, range(1, 2**22 + 1))  # the kernel takes no more
_RESOURCES: Final = (_CPU, _MEMORY, _PIDS)


def _read(limits: ContainerLimits | None, resource: _Resource) -> int | None:
    amount: int | None = getattr(limits or _NO_LIMITS, resource.field)
    return amount


def resolve_user_limits(wanted: User, existing: User | None) -> User:
    """Return a user with the limits to store; a tenant keeps those that the request omits.

    Raises:
        InvalidRequest: No container could have a limit, or the user is not a tenant.
    """
    kept = existing if existing and wanted.role is Role.TENANT else wanted
    default, maximum = (
        None if limits == _NO_LIMITS else limits
        for limits in (
            wanted.default_limits or kept.default_limits,
            wanted.max_limits or kept.max_limits,
        )
    )
    if (default or maximum) and wanted.role is not Role.TENANT:
        raise InvalidRequest("default and maximum limits are for tenants")
    for resource in _RESOURCES:
        amounts = [n for limits in (default, maximum) if (n := _read(limits, resource)) is not None]
        if any(amount not in resource.amounts for amount in amounts):
            low, high = map(resource.format, (resource.amounts[0], resource.amounts[-1]))
            raise InvalidRequest(f"a limit of {resource.key} is between {low} and {high}")
        if amounts != sorted(amounts):
            low, high = map(resource.format, sorted(amounts))
            raise InvalidRequest(
                f"the default limit of {resource.key}, {high}, is above the maximum of {low}"
            )
    return replace(wanted, default_limits=default, max_limits=maximum)


def combine_default_limits(tenants: Iterable[User], spec: ServiceSpec) -> ContainerLimits | None:
    """Return the lowest defaults of a project's tenants; a reservation can raise them."""
    lowest: dict[str, int] = {}
    for tenant in tenants:
        for resource in _RESOURCES:
            maximum = _read(tenant.max_limits, resource)
            if default := _read(tenant.default_limits, resource) or maximum:
                default = max(default, getattr(spec.task.reservations, resource.field))
                bounds = (default, maximum, lowest.get(resource.field))
                lowest[resource.field] = min(filter(None, bounds))
    return ContainerLimits(**lowest) if lowest else None


def check_max_limits(tenant: User, spec: ServiceSpec) -> None:
    """Refuse a service that sets a limit above the tenant's maximum, or lifts it.

    Raises:
        PermissionDenied: The message names the limit.
    """
    for resource, key, amount, factor in _list_set_limits(spec):
        maximum = _read(tenant.max_limits, resource)
        if maximum is not None and not 0 <= amount <= maximum * factor:
            field = f"services.{spec.name}.{key}"
            raise PermissionDenied(
                f"{field} is {'unlimited' if amount < 0 else resource.format(amount)}; "
                f"the maximum of the tenant {tenant.name} is {resource.format(maximum * factor)}",
                hint="lower it, or an admin can raise the maximum: "
                f"`dray user set {tenant.name} --max-limit {resource.key}=AMOUNT`",
                context={"field": field},
            )


def _list_set_limits(spec: ServiceSpec) -> Iterator[tuple[_Resource, str, int, int]]:
    """Yield each limit's resource, key and amount, and its allowed multiple of the maximum."""
    limits = spec.task.container.limits
    for resource in _RESOURCES:
        if amount := getattr(limits, resource.field):
            yield resource, f"deploy.resources.limits.{resource.key}", amount, 1
    if limits.cpu_quota_us:
        period_us = max(1, limits.cpu_period_us or _CPU_PERIOD_US)
        yield _CPU, "cpu_quota", limits.cpu_quota_us * 1_000 // period_us, 1
    if limits.memory_swap_bytes:  # with swap; Docker's default is as much swap as memory
        yield _MEMORY, "memswap_limit", limits.memory_swap_bytes, 2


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
