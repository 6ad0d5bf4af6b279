"""A closed route names a usable service, stays closed, and its bypasses are reported."""

from dataclasses import replace

import pytest

from dray.api.v1 import spec_pb2
from dray.cluster.ingress import Acme, ProxyOptions, proxy_project
from dray.cluster.revisions import build_rollback_spec
from dray.compose.checks.exposure import route_problem
from dray.convert import from_proto, to_proto
from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.model import ForwardAuth, IngressRoute, IngressScheme, NetworkSpec, PublishedPort
from dray.scheduler.commands.core.releases import revert_project
from dray.scheduler.state.core.closed_routes import (
    list_lost_auth_warnings,
    list_route_warnings,
)
from dray.scheduler.state.core.ingress import routes as routes_module
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.core.web_records import WebRecord
from dray.scheduler.store.interface import Item
from dray.scheduler.store.v1 import records_pb2
from dray.views import RolloutState
from tests.support.builders import a_key, a_snapshot, a_task
from tests.unit.scheduler.commands.cluster import HOST, Cluster, build_project, call_as, route

OFFICE = ("192.0.2.0/24",)
ADMIN = route("/admin", allow=OFFICE)
BEHIND_BANK = route(forward_auth=ForwardAuth("bank/web", 80))


def test_an_earlier_release_reads_a_closed_route_as_locked():
    """It drops the new fields. What it writes back stays locked, and cannot be applied."""
    closed = replace(ADMIN, users=(("ann", f"$2y$05${'a' * 53}"),))
    message = to_proto(closed, spec_pb2.IngressRoute)
    assert from_proto(message, IngressRoute) == closed
    message.ClearField("allow")
    dropped = from_proto(message, IngressRoute)
    assert [name for name, _ in dropped.users] == [":", "::ann"]
    assert to_proto(dropped, spec_pb2.IngressRoute) == message
    assert "earlier release" in route_problem(dropped)[0]


def test_an_earlier_release_reads_a_closed_dashboard_as_disabled():
    """Its host name is stored in a field that such a release lacks."""
    record = WebRecord(HOST, allow=OFFICE)
    assert not records_pb2.WebRecord.FromString(encode(record)).host
    assert decode_as(Item("web", encode(record), 1, 1), WebRecord) == record


@pytest.mark.parametrize(
    ("older", "expected"),
    [
        ([route("/admin", compress=True)], [replace(ADMIN, compress=True)]),
        ([route("/admin", allow=("0.0.0.0/0",))], [ADMIN]),
        ([route(allow=OFFICE)], [route(allow=OFFICE)]),
        ([replace(route(), port=81)], [replace(route(), port=81), replace(ADMIN, port=81)]),
        ([route(host="*.example.test")], [route(host="*.example.test"), ADMIN]),
        ([route("/api")], [route("/api")]),
    ],
)
def test_a_revert_keeps_a_route_closed(older, expected):
    """Also if the older revision served its path through a broader route."""
    (old,), (new,) = build_project("shop", *older).services, build_project("shop", ADMIN).services
    assert list(build_rollback_spec(old, new).dray.ingress) == expected


def test_a_closed_route_that_does_not_fit_takes_its_services_other_routes_along(monkeypatch):
    """The open route would serve its path."""
    cluster = Cluster()
    cluster.up("root", "shop", route(), ADMIN)
    cluster.up("root", "bank", route(host="b.test"))
    monkeypatch.setattr(routes_module, "ROUTES_PER_MESSAGE_MAX", 2)
    assert [item.service.project for item in routes_module.ingress_targets(cluster.snapshot)] == [
        "bank"
    ]


def test_another_teams_authentication_service_must_be_on_a_shared_network():
    """A refusal does not tell whether the service exists."""
    cluster, network = Cluster(), NetworkSpec("login", "bank_login")
    missing = cluster.refuse("tenant", "shop", BEHIND_BANK)
    assert "not deployed" in cluster.refuse("root", "shop", BEHIND_BANK, error=NotFound)
    cluster.up("banker", "bank", network)
    assert cluster.refuse("tenant", "shop", BEHIND_BANK) == missing
    cluster.draft("both", build_project("shop", BEHIND_BANK))
    cluster.up("banker", "bank", replace(network, shared_with=("shop",)))
    cluster.up("tenant", "shop", BEHIND_BANK)
    cluster.up("banker", "bank", network)
    assert cluster.refuse("tenant", "shop", BEHIND_BANK) == missing
    mistyped = route(forward_auth=ForwardAuth("auht", 80))
    with pytest.raises(InvalidRequest, match="auht"):
        cluster.up("root", "shop", mistyped)


@pytest.mark.parametrize(
    ("part", "is_bypass"),
    [
        (route(), False),
        (route("/admin/public"), False),
        (route("/api", host="b.test"), False),
        (route(host="b.test", allow=OFFICE), False),
        (PublishedPort(80, 8080, host_ip="127.0.0.1"), False),
        (PublishedPort(80, 8080), True),
        (route(host="b.test"), True),
        (route(host="b.test", allow=("192.0.0.0/8", "::/0")), True),
        (route(scheme=IngressScheme.HTTP), True),
        (route("/api", strip_path=True), True),
    ],
)
def test_a_way_around_a_closed_route_is_reported(part, is_bypass):
    """With one line for the closed route."""
    cluster = Cluster()
    before = cluster.snapshot
    cluster.up("root", "shop", ADMIN, part)
    warnings = list(list_route_warnings(before, cluster.snapshot, "shop"))
    assert [ADMIN.url in text for text in warnings] == [True] * is_bypass


def test_opening_a_route_and_publishing_another_port_are_reported_once():
    """Both are usually intended."""
    cluster = Cluster()
    for parts in ([ADMIN, PublishedPort(22, 2222)], [route()]):
        for count in (1, 0):
            before = cluster.snapshot
            cluster.up("root", "shop", *parts)
            assert len(list(list_route_warnings(before, cluster.snapshot, "shop"))) == count


@pytest.mark.parametrize(
    ("state", "has_task", "is_closed"),
    [
        (None, True, True),  # the leader has not planned the update yet
        (None, False, False),
        (RolloutState.RUNNING, False, True),
        (RolloutState.PAUSED, True, True),
        (RolloutState.ROLLED_BACK, True, True),
        (RolloutState.COMPLETED, False, False),
    ],
)
def test_an_update_opens_a_route_only_when_it_has_succeeded(state, has_task, is_closed):
    """The old release may rely on the restriction. Without new tasks, it opens at once."""
    cluster = Cluster()
    cluster.up("root", "shop", route(), ADMIN)
    assignments = a_snapshot(tasks={1: [a_task(1)] * has_task}).assignments
    closed = cluster.snapshot = replace(cluster.snapshot, assignments=assignments)
    cluster.up("root", "shop", route())
    assert routes_module.list_routes(cluster.snapshot, a_key()) == (route(),)
    cluster.snapshot = closed
    cluster.up("root", "shop", route(), image="web:2")
    rollouts = {a_key(): RolloutVerdict(a_key(), state, 1, 2)} if state else {}
    routes = routes_module.list_routes(replace(cluster.snapshot, rollouts=rollouts), a_key())
    assert routes == (route(), *[ADMIN] * is_closed)


def test_removing_an_authentication_service_names_its_users():
    """Other writes say nothing."""
    cluster = Cluster()
    cluster.up("root", "bank")
    cluster.up("root", "shop", BEHIND_BANK)
    before = cluster.snapshot
    after = replace(before, services={a_key(): before.services[a_key()]})
    (warning,) = list_lost_auth_warnings(before, after)
    assert "bank/web" in warning
    assert "shop/web" in warning
    assert not list(list_lost_auth_warnings(after, after))


@pytest.mark.parametrize(
    ("web_routes", "added_routes", "refusal"),
    [
        ([route()], [ADMIN], f"would open {ADMIN.url}"),
        ([route(host="b.test", allow=OFFICE, redirect_from=(HOST,))], [], "would open"),
        ([route(forward_auth=ForwardAuth("added", 80))], [], "would remove added"),
    ],
)
def test_a_revert_that_cannot_keep_a_route_closed_is_refused(web_routes, added_routes, refusal):
    """The deployment has added a service, or moved the site to a closed name."""
    cluster = Cluster()
    cluster.up("root", "shop", route())
    project, (added,) = (
        build_project("shop", *web_routes),
        build_project("", *added_routes).services,
    )
    project = replace(project, services=(*project.services, replace(added, name="added")))
    snapshot = cluster.draft("root", project).snapshot_after
    with pytest.raises(FailedPrecondition, match=refusal):
        revert_project(snapshot, "shop", call_as("root"))


def test_trusting_a_listed_address_as_a_balancer_is_reported():
    """That client is refused from then on."""
    cluster = Cluster()
    cluster.up("root", "shop", ADMIN)
    proxies = proxy_project("caddy", Acme(), is_everywhere=True, options=ProxyOptions(OFFICE))
    after = cluster.draft("root", proxies).snapshot_after
    (warning,) = list_route_warnings(cluster.snapshot, after, proxies.name)
    assert f"{ADMIN.url} refuses {OFFICE[0]}" in warning
