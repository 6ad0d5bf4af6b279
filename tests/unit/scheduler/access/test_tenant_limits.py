"""A tenant's default and maximum limits, and its share of what all projects use."""

from dataclasses import replace

import pytest

from dray.errors import InvalidRequest, PermissionDenied, ResourceExhausted
from dray.model import (
    ContainerLimits,
    IngressRoute,
    PublishedPort,
    PublishMode,
    ResourceLimits,
    ServiceExtensions,
    ServiceKey,
)
from dray.scheduler.access.core.policy.limits import combine_default_limits, resolve_user_limits
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.runs import run_service
from dray.views import Role, RunOptions
from tests.support.builders import a_key, a_record, a_service
from tests.unit.scheduler.access.builders import ANN, BY_ANN, BY_ROOT, EMPTY, apply, build_service

GIB = 2**30
LIMITED = replace(
    ANN,
    default_limits=ContainerLimits(memory_bytes=GIB),
    max_limits=ContainerLimits(2_000, 4 * GIB, 500),
)


def limit(snapshot):
    """Return the store after an admin has given the tenant limits."""
    return replace(snapshot, users={**snapshot.users, "ann": LIMITED})


@pytest.mark.parametrize(
    ("limits", "key"),
    [
        (ResourceLimits(cpu_millis=2_001), "deploy.resources.limits.cpus"),
        (ResourceLimits(memory_bytes=5 * GIB), "deploy.resources.limits.memory"),
        (ResourceLimits(pids=-1), "deploy.resources.limits.pids"),
        (ResourceLimits(cpu_quota_us=-1), "cpu_quota"),
        (ResourceLimits(cpu_quota_us=30_000, cpu_period_us=10_000), "cpu_quota"),
        (ResourceLimits(memory_bytes=GIB, memory_swap_bytes=-1), "memswap_limit"),
    ],
)
def test_limits_above_the_maximum_are_refused_for_tenants_but_not_admins(limits, key):
    """An admin is not bound by it."""
    with pytest.raises(PermissionDenied) as refused:
        apply(limit(EMPTY), BY_ANN, build_service(limits=limits))
    assert refused.value.context["field"] == f"services.web.{key}"
    assert apply(limit(EMPTY), BY_ROOT, build_service(limits=limits)).services


def test_a_service_above_a_new_maximum_can_scale_down_but_not_up_or_run():
    """It blocks no other service of its project."""
    web = build_service(limits=ResourceLimits(pids=501)).scaled(2)
    store = limit(apply(EMPTY, BY_ANN, web))
    apply(store, BY_ANN, web, build_service("db", limits=ResourceLimits(2_000, 4 * GIB, 500)))
    projects.scale_services(store, "shop", {"web": 0}, BY_ANN)
    with pytest.raises(PermissionDenied, match="is 501; the maximum of the tenant ann is 500"):
        projects.scale_services(store, "shop", {"web": 3}, BY_ANN)
    with pytest.raises(PermissionDenied, match="maximum"):
        run_service(store, "shop", "web", RunOptions(), BY_ANN)


def test_tenant_default_limits_apply_from_the_next_revision_without_editing_specs():
    """The maximum stands in for a missing default."""
    store = limit(apply(EMPTY, BY_ANN, a_service()))
    assert apply(store, BY_ANN, a_service()).services == store.services
    record = projects.restart_services(store, "shop", [], BY_ROOT).snapshot_after.services[a_key()]
    assert record.spec.task.container.limits == ResourceLimits()
    assert record.spec_entry.confinement.default_limits == ContainerLimits(2_000, GIB, 500)


def test_the_lowest_default_limit_applies_but_rises_to_the_reservation():
    """Up to the maximum."""
    other = replace(ANN, default_limits=ContainerLimits(pids=100))
    for reserved, expected in ((2, 2), (9, 4)):
        spec = a_service()
        spec = replace(
            spec,
            task=replace(
                spec.task, reservations=replace(spec.task.reservations, memory_bytes=reserved * GIB)
            ),
        )
        combined = combine_default_limits([LIMITED, other], spec)
        assert combined == ContainerLimits(2_000, expected * GIB, 100)


def test_omitted_user_limits_are_kept_and_empty_ones_are_cleared():
    """An older client, which omits them, removes none."""
    assert resolve_user_limits(ANN, LIMITED) == LIMITED
    empty = replace(ANN, default_limits=ContainerLimits(), max_limits=ContainerLimits())
    assert resolve_user_limits(empty, LIMITED) == ANN


@pytest.mark.parametrize(
    "changes",
    [
        {"role": Role.DEPLOYER},
        {"default_limits": ContainerLimits(pids=501)},
        {"default_limits": ContainerLimits(pids=0)},
        {"default_limits": ContainerLimits(memory_bytes=512)},
    ],
)
def test_user_limits_for_a_non_tenant_or_out_of_range_are_refused(changes):
    """For another role, above the maximum, or below what Docker takes."""
    with pytest.raises(InvalidRequest):
        resolve_user_limits(replace(LIMITED, **changes), None)


def test_a_tenant_gets_at_most_half_of_the_remaining_vips():
    """An admin may take more, and the tenant can still change what it has."""
    bank = {
        ServiceKey("bank", name): replace(
            a_record(a_service(name), project="bank"), vip=f"10.224.0.{n}"
        )
        for n, name in enumerate("ab", 1)
    }
    cluster = replace(EMPTY.cluster, vip_range_cidr="10.224.0.0/29")
    store = apply(replace(EMPTY, cluster=cluster, services=bank), BY_ANN, *map(a_service, "cd"))
    with pytest.raises(ResourceExhausted, match="3 service addresses; its share is 2"):
        apply(store, BY_ANN, a_service("e"))
    apply(apply(store, BY_ROOT, a_service("e")), BY_ANN, a_service("c", replicas=2))


@pytest.mark.parametrize(("first", "last"), [(30_000, 32_000), (32_768, 65_535)])
def test_a_tenant_cannot_publish_more_than_half_of_the_ports(first, last):
    """Nor of those from which dray assigns."""
    ports = (PublishedPort(80, published=first, published_end=last, mode=PublishMode.HOST),)
    more = (*ports, PublishedPort(81, published=2_000, mode=PublishMode.HOST))
    with pytest.raises(ResourceExhausted, match="published ports"):
        apply(EMPTY, BY_ANN, a_service(ports=more))


def test_a_tenant_cannot_exceed_its_share_of_certificate_storage():
    """The cluster has room for about 840 public ones."""
    routes = tuple(IngressRoute(f"s{n}.example.com", 80) for n in range(500))
    services = [
        a_service(f"s{n}", dray=ServiceExtensions(ingress=routes[n::10])) for n in range(10)
    ]
    with pytest.raises(ResourceExhausted, match="bytes of certificates; its share"):
        apply(EMPTY, BY_ANN, *services)


@pytest.mark.parametrize("port", [7400, 7407, 7411])
def test_a_tenant_cannot_publish_drays_own_ports(port):
    """Nor does an allowance give it one."""
    store = replace(EMPTY, users={**EMPTY.users, "ann": replace(ANN, allowed=("port=*",))})
    with pytest.raises(PermissionDenied, match="belongs to the cluster"):
        apply(store, BY_ANN, a_service(ports=(PublishedPort(80, published=port),)))
