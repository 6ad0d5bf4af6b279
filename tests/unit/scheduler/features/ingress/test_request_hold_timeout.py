"""Requests wait for as long as a service may need to replace a container."""

from __future__ import annotations

import pytest

from dray.model import ContainerSpec, Healthcheck, HealthcheckKind, ImageOptions
from dray.scheduler.state.core.ingress.routes import ingress_targets, request_wait_s
from tests.support.builders import a_service
from tests.unit.scheduler.features.ingress.builders import with_routes


@pytest.mark.parametrize(
    ("stop_grace_s", "check", "wait_s"),
    [
        (10.0, None, 40),
        (60.5, None, 91),
        (10.0, Healthcheck(), 100),
        (10.0, Healthcheck(HealthcheckKind.DISABLED), 40),
        (10.0, Healthcheck(interval_s=1.0), 40),
        (10.0, Healthcheck(interval_s=5.0, retries=2, start_period_s=120.0), 140),
        (10.0, Healthcheck(start_period_s=3_600.0), 300),
    ],
)
def test_the_request_hold_timeout_is_the_stop_grace_period_plus_the_startup_time(
    stop_grace_s: float, check: Healthcheck | None, wait_s: int
) -> None:
    """A start may take until the health check gives up, and at least 30 s."""
    container = ContainerSpec(ImageOptions("web:1"), stop_grace_s=stop_grace_s, healthcheck=check)
    assert request_wait_s(a_service(container=container)) == wait_s


def test_the_request_hold_timeout_does_not_depend_on_the_replicas() -> None:
    """So scaling reloads no proxy."""
    assert [request_wait_s(a_service(replicas=count)) for count in (0, 1, 9)] == [40, 40, 40]


def test_every_ingress_target_carries_the_request_hold_timeout() -> None:
    """The leader computes it, since nodes know only their own tasks' specs."""
    assert {target.wait_s for target in ingress_targets(with_routes())} == {40}
