"""Reconciles `deploy.replicas` and `dray scale` with autoscaling when a project is written.

`deploy.replicas` is only the initial count of a new autoscaled service. Later applies keep the
current count, until a user scales the service.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from dray.errors import FailedPrecondition
from dray.model import ProjectSpec, ServiceModeKind, ServiceRecord, ServiceSpec
from dray.scheduler.planning.scaling.replicas import SCALE_DOWN_WINDOW_S
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot


def with_current_replicas(service: ServiceSpec, before: ServiceSpec | None) -> ServiceSpec:
    """Return a service as it is to be stored, with the replicas that it has.

    Args:
        service: What is asked for. Without replicas it is off, and stays so.
        before: The service as it is; None: there is none.
    """
    bounds = service.dray.autoscale
    if bounds is None or service.mode.kind is not ServiceModeKind.REPLICATED:
        return service
    if service.mode.is_off:
        return service
    replicas = service.mode.replicas
    if before is not None and before.mode.kind is ServiceModeKind.REPLICATED:
        replicas = before.mode.replicas or replicas
    return service.scaled(bounds.clamped(replicas))


def services_with_current_replicas(
    spec: ProjectSpec, before: Mapping[str, ServiceRecord]
) -> Iterator[ServiceSpec]:
    """Yield the services of a project that is applied, with the replicas that they have."""
    for service in spec.services:
        record = before.get(service.name)
        yield with_current_replicas(service, None if record is None else record.spec)


def check_autoscale_bounds(service: ServiceSpec, replicas: int) -> None:
    """Refuse a number of replicas that automatic scaling would change at once; 0 switches it off.

    Raises:
        FailedPrecondition: It is out of the service's bounds.
    """
    bounds = service.dray.autoscale
    if bounds is not None and replicas and bounds.clamped(replicas) != replicas:
        raise FailedPrecondition(
            f"{service.name} is scaled automatically, from {bounds.replicas_min} to "
            f"{bounds.replicas_max} replicas",
            hint="choose a number in that range, or change x-dray.autoscale in the file",
            context={"field": "replicas"},
        )


def manual_scale_warnings(snapshot: Snapshot, project: str, names: Iterable[str]) -> Iterator[str]:
    """Yield warnings for a user who has manually scaled autoscaled services."""
    services = services_of(snapshot, project)
    for name in sorted(names):
        spec = services[name].spec if name in services else None
        if spec is not None and spec.dray.autoscale is not None and not spec.mode.is_off:
            yield (
                f"{name} is scaled automatically: it keeps {spec.mode.replicas} for "
                f"{SCALE_DOWN_WINDOW_S / 60:.0f} minutes, and gets more when its load needs them"
            )
