"""Applies a tenant's default and maximum limits of CPU, memory and processes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from dray.compose.checks.engine import CPU_MILLIS_MIN, MEMORY_BYTES_MIN
from dray.errors import InvalidRequest, PermissionDenied
from dray.model import ContainerLimits, ServiceSpec
from dray.units import format_bytes, format_cpus
from dray.views import Role, User

__all__ = ["check_max_limits", "combine_default_limits", "resolve_user_limits"]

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
