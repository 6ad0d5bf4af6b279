"""Routes that the proxies could not be given are refused when they are applied."""

from __future__ import annotations

import pytest

from dray.errors import ResourceExhausted
from dray.model import IngressRoute, IngressScheme, ServiceExtensions
from dray.scheduler.commands.core.rules.published_ports import check_route_limits
from tests.contract.client.rig import cluster, project_of
from tests.support.builders import PROJECT, a_record, a_service, a_snapshot

HTTP = IngressScheme.HTTP
HEADERS = tuple((f"h{number}", "x" * 4_000) for number in range(10))


def services(count, routes, **options):
    """Return so many services with so many routes each."""
    return [
        a_service(
            f"s{number}",
            dray=ServiceExtensions(
                ingress=tuple(
                    IngressRoute(f"r{route}.s{number}.shop.de", 80, **options)
                    for route in range(routes)
                )
            ),
        )
        for number in range(count)
    ]


@pytest.mark.parametrize(
    ("count", "routes", "options", "unit"),
    [
        (201, 50, {"scheme": HTTP}, "10050 routes"),
        (35, 1, {"scheme": HTTP, "headers": HEADERS}, "bytes of routes"),
        (44, 1, {"scheme": HTTP, "unavailable_page": "é" * 16_000}, "bytes of routes"),
        (17, 50, {}, "bytes of certificates"),
    ],
)
def test_route_count_and_size_limits_count_the_routes_of_all_projects(count, routes, options, unit):
    """The last service is one too many; a cluster that has it already can still be updated."""
    *others, last = services(count, routes, **options)
    check_route_limits(a_snapshot([], {}), PROJECT, others)
    with pytest.raises(ResourceExhausted, match=unit):
        check_route_limits(a_snapshot(map(a_record, others), {}), "other", [last])
    check_route_limits(a_snapshot(map(a_record, [*others, last]), {}), PROJECT, [last])


async def test_an_apply_past_a_limit_stores_nothing():
    """It would displace routes that are being served."""
    async with cluster() as made, made.client() as client:
        with pytest.raises(ResourceExhausted, match="bytes of routes; the limit is 1400000"):
            await client.apply_project(project_of(*services(35, 1, headers=HEADERS)))
        assert not made.first.mirror.snapshot.services
