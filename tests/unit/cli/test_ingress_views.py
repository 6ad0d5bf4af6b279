"""The CLI shows ingress routes, access logs and DNS problems."""

from __future__ import annotations

import json
from typing import Final

import pytest

from dray.cli.views.access_log import AccessLogFormatter, find_matching_route
from dray.cli.views.ingress import IngressView
from dray.deploy.host_names import find_dns_problems
from dray.model import IngressRoute, IngressScheme, ServiceKey
from dray.views import CertificateStatus, GetIngressResponse, LogLine, RouteStatus, RouteTraffic
from tests.support.builders import a_slot, task_id

WEB: Final = ServiceKey("shop", "web")
API: Final = ServiceKey("shop", "api")
ROUTES: Final = (
    RouteStatus(WEB, IngressRoute("a.test", 80), traffic=RouteTraffic(12.34, 0.6, 0.0421)),
    RouteStatus(API, IngressRoute("a.test", 81, "/api"), traffic=RouteTraffic()),
    RouteStatus(WEB, IngressRoute("*.a.test", 80)),
    RouteStatus(API, IngressRoute("a.test", 82, scheme=IngressScheme.HTTP)),
)


def test_routes_are_shown_with_their_traffic() -> None:
    """And without it where it is not known."""
    view = IngressView(GetIngressResponse(routes=ROUTES), 0.0)
    assert [row[3:6] for row in view.table().rows[:3]] == [
        ("12.3/s", "4.9 %", "42.1 ms"),
        ("0/s", "", ""),
        ("", "", ""),
    ]
    shown = json.loads(json.dumps(view.to_json()))["routes"]
    assert [each["requests_per_s"] for each in shown] == [12.34, 0.0, None, None]


def test_a_redirecting_name_has_a_row_with_its_own_certificate() -> None:
    """It is down with its route."""
    route = IngressRoute("a.test", 80, redirect_from=("www.a.test",))
    status = RouteStatus(WEB, route, "local", 9e6, state="down", reason="shop/web is stopped")
    failed = CertificateStatus("www.a.test", problem="refused")
    table = IngressView(GetIngressResponse(routes=(status,), certificates=(failed,)), 0.0).table()
    assert [(row[0], row[2], row[-1]) for row in table.rows] == [
        ("https://a.test", "down", "shop/web is stopped"),
        ("https://www.a.test", "down", "redirects to a.test"),
    ]
    assert table.failing_cells == {(0, "STATE"), (1, "STATE"), (1, "CERTIFICATE")}


def test_traffic_figures_that_round_to_100_or_1000_print_without_an_exponent() -> None:
    """Such as an error rate of 100 %."""
    route = RouteStatus(WEB, ROUTES[0].route, traffic=RouteTraffic(999.9, 999.9, 0.9999))
    [row] = IngressView(GetIngressResponse(routes=(route,)), 0.0).table().rows
    assert row[3:6] == ("1000/s", "100 %", "1000 ms")


@pytest.mark.parametrize(
    ("asked", "number"),
    [
        (("https", "a.test", "/"), 0),
        (("https", "a.test", "/api"), 1),
        (("https", "a.test", "/api/x"), 1),
        (("https", "a.test", "/apix"), 0),
        (("https", "b.a.test", "/"), 2),
        (("http", "a.test", "/api"), 3),
        (("https", "c.b.a.test", "/"), None),
    ],
)
def test_a_request_matches_the_same_route_as_in_the_proxy(
    asked: tuple[str, str, str], number: int | None
) -> None:
    """The same that the proxy took."""
    assert find_matching_route(ROUTES, *asked) is (None if number is None else ROUTES[number])


def _logged(uri: str, **more: object) -> LogLine:
    asked = {"remote_ip": "192.0.2.1", "method": "GET", "host": "A.test:443", "uri": uri, "tls": {}}
    said = {"ts": 1.5, "request": asked, "user_id": "shop/web https://a.test 10.0.0.1:80"}
    said |= {"duration": 0.0042, "size": 2048, "status": 0, **more}
    return LogLine(task_id(1), a_slot(1), 1, 7, line=json.dumps(said).encode())


def test_the_access_log_prints_one_line_per_request_of_the_selected_routes() -> None:
    """Only those that are wanted; other messages of the proxy are none, and text stays text."""
    printer = AccessLogFormatter(ROUTES, lambda route: route.service == WEB)
    others = (LogLine(task_id(1), a_slot(1), 1, 7, line=b'{"level":"warn"}'), _logged("/api/x"))
    assert [(printer.format_line(each), printer.has_seen_request) for each in others] == [
        ("", False),
        ("", True),
    ]
    assert printer.format_line(_logged("/x?\x1b[2J", status=502)).split("  ") == [
        "1970-01-01T00:00:01.500Z",
        "192.0.2.1",
        "GET",
        "https://a.test/x??[2J",
        "502",
        "4.2 ms",
        "2.0 KiB",
        "shop/web 10.0.0.1:80\n",
    ]


def test_hostnames_that_do_not_resolve_to_the_cluster_are_reported() -> None:
    """Those that do not exist; others only where machines have the addresses that clients see."""
    found = {
        "a.com": frozenset[str](),
        "b.com": frozenset({"8.8.8.8"}),
        "c.com": frozenset({"1.1.1.1", "8.8.4.4"}),
        "internal.com": frozenset({"10.0.0.5", "127.0.1.1"}),  # only the manager's view
    }
    assert [host for host, _ in find_dns_problems(found, {"1.1.1.1"})] == ["a.com", "b.com"]
    assert [host for host, _ in find_dns_problems(found, {"10.0.0.1", "1.1.1.1"})] == ["a.com"]
    assert [host for host, _ in find_dns_problems(found, ())] == ["a.com"]
