"""A node confines a tenant's tasks."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import Confinement, ContainerLimits, ResourceLimits, Security
from dray.node.agent.core.container_request import build_container_request
from dray.node.runtime.interface import ContainerNetwork
from tests.support.clusters.node_agent import an_entry
from tests.unit.node.agent.agent_harness import a_work


@pytest.mark.parametrize(
    ("confinement", "added", "dropped"),
    [(None, (), ()), (Confinement(), (), ("NET_RAW",)), (Confinement(), ("cap_net_raw",), ())],
)
def test_net_raw_is_dropped_for_tenants_unless_in_cap_add(confinement, added, dropped):
    """Only in a tenant's project."""
    entry = an_entry(confinement=confinement, security=Security(cap_add=added))
    work = replace(a_work(), spec_entry=entry)
    request = build_container_request(work, ContainerNetwork("none"), mounts=(), shared={})
    assert request.spec.security.cap_drop == dropped


@pytest.mark.parametrize(
    ("own", "applied"),
    [
        (ResourceLimits(), ResourceLimits(500, 2**30, 100)),
        (ResourceLimits(2_000, 2**31, -1), ResourceLimits(2_000, 2**31, -1)),
        (ResourceLimits(cpu_quota_us=5_000), ResourceLimits(None, 2**30, 100, cpu_quota_us=5_000)),
        (
            ResourceLimits(cpu_period_us=50_000),
            ResourceLimits(None, 2**30, 100, cpu_period_us=50_000, cpu_quota_us=25_000),
        ),
    ],
)
def test_tenant_default_limits_apply_only_to_limits_the_service_leaves_unset(own, applied):
    """Docker refuses `cpus` beside a CFS period or quota."""
    confinement = Confinement(default_limits=ContainerLimits(500, 2**30, 100))
    work = replace(a_work(), spec_entry=an_entry(confinement=confinement, limits=own))
    request = build_container_request(work, ContainerNetwork("none"), mounts=(), shared={})
    assert request.spec.limits == applied
