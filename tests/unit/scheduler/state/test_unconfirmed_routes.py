"""A route counts as deployed when every serving proxy has loaded it."""

from dataclasses import replace

import pytest

from dray.cluster.ingress import PROXY
from dray.cluster.node_messages import LoadedRoutes
from dray.model import (
    AttemptReport,
    AttemptState,
    IngressRoute,
    NodeCondition,
    ServiceExtensions,
    SlotKey,
)
from dray.scheduler.features.projects.core.problems import list_service_symptoms
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.state.core.closed_routes import list_stale_proxies
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.confirmations import describe_unconfirmed_routes
from dray.scheduler.state.core.diagnosis import diagnose
from dray.scheduler.state.core.ingress.routes import digest_routes, ingress_targets
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.records import IngressKey
from tests.support.builders import a_key, a_record, a_service, a_snapshot, a_task, node_id

OPEN = (IngressRoute("bank.test", 80),)
CLOSED = (replace(OPEN[0], users=(("bob", "hash"),)),)
OWN = (replace(OPEN[0], certificate="tls"),)
PROXY_TASK = a_task(1, SlotKey(PROXY.project, PROXY.service, 1))
NOT_ACTIVE = "its routes are not active on n1"


def describe(wanted, loaded, error="", state=AttemptState.RUNNING, rejection=""):
    """Compare shop/web's routes with those of one proxy; None: its node has not reported."""
    routes = None if loaded is None else LoadedRoutes(a_key(), digest_routes(loaded), rejection)
    return describe_state(make_snapshot(wanted), routes, error, state)


def make_snapshot(routes, key=None):
    """Return a cluster with one proxy, and shop/web with these routes and a stored certificate."""
    record = a_record(a_service(dray=ServiceExtensions(ingress=routes)))
    snapshot = a_snapshot([record], {1: [PROXY_TASK]})
    return replace(snapshot, ingress_keys={key.name: key} if key else {})


def observe(loaded, error="", state=AttemptState.RUNNING):
    """Return what the leader knows, given the proxy's report."""
    routes = loaded and {a_key(): loaded}
    node = NodeObservation(NodeCondition.READY, 0.0, routes=routes, ingress_error=error)
    attempts = {PROXY_TASK.task_id: AttemptReport(PROXY_TASK.task_id, 1, state)}
    return ObservedState({node_id(1): node}, attempts)


def describe_state(snapshot, *report):
    """Return the causes for shop/web."""
    observed = observe(*report)
    return describe_unconfirmed_routes(snapshot, observed, TaskIndex(snapshot), a_key())


@pytest.mark.parametrize(("wanted", "loaded"), [(OPEN, ()), (CLOSED, OPEN), ((), OPEN)])
def test_a_new_changed_or_removed_route_waits_for_the_proxy(wanted, loaded):
    """With the proxy's reason, if it has one. The rejection of earlier routes does not count."""
    assert describe(wanted, loaded, rejection="old") == {f"{NOT_ACTIVE} yet": False}
    assert describe(wanted, loaded, "no port") == {
        f"{NOT_ACTIVE}, whose proxy rejects its configuration: no port": False
    }


def test_routes_rejected_by_the_proxy_are_a_permanent_failure():
    """The cause is the proxy's error."""
    assert describe(CLOSED, CLOSED, rejection="bad hash") == {
        f"{NOT_ACTIVE}, whose proxy rejects them: bad hash": True
    }


def test_rejected_routes_block_their_service_and_are_a_problem():
    """So `dray up` fails at once, and `dray status --check` later."""
    snapshot = make_snapshot(CLOSED)
    observed = observe(LoadedRoutes(a_key(), digest_routes(CLOSED), "bad hash"))
    state = ClusterState(snapshot, TaskIndex(snapshot), LeaderState(observed))
    assert state.service_view(snapshot.services[a_key()]).blocked_reason.endswith("bad hash")
    messages = {
        item.topic: item.problem.message for item in list_service_symptoms(state, a_key(), {})
    }
    assert messages["route"].endswith("bad hash")


def test_a_route_with_a_secret_certificate_is_unconfirmed_until_the_proxy_loads_it(monkeypatch):
    """The leader must accept it, and then the proxy must load it."""
    monkeypatch.setattr(
        "dray.scheduler.state.core.ingress.routes.acme_settings", lambda _: object()
    )
    without = LoadedRoutes(a_key(), digest_routes(OWN))
    assert list(describe_state(make_snapshot(OWN), without).values()) == [False]
    assert not any(describe_state(make_snapshot(OWN), replace(without, error="old")).values())
    key = IngressKey("bank.test", issuer="secret shop/tls")
    refused = make_snapshot(OWN, replace(key, problem="no key", failures=1))
    assert describe_state(refused, None) == {
        "the certificate of bank.test is refused: no key": True
    }
    stored = make_snapshot(OWN, replace(key, public=b"chain"))
    assert describe_state(stored, without) == {f"{NOT_ACTIVE} yet": False}
    assert not describe_state(stored, LoadedRoutes(a_key(), ingress_targets(stored)[0].digest))


def test_later_configs_stopped_proxies_and_silent_nodes_are_not_awaited():
    """Not a later configuration, a proxy that is not running, or a node without a report."""
    assert not describe(OPEN, OPEN, "no port")
    assert not describe(CLOSED, OPEN, state=AttemptState.FAILED)
    assert not describe(CLOSED, None)


@pytest.mark.parametrize(
    ("changes", "waits"),
    [
        ({"condition": NodeCondition.AGENT_DOWN}, True),
        ({"routes": None, "is_catching_up": True}, True),
        ({"routes": None}, False),
        ({"condition": NodeCondition.DOWN}, False),
    ],
    ids=["its daemon restarts", "it has reconnected", "it has caught up", "down"],
)
def test_route_confirmation_waits_for_a_proxy_whose_node_daemon_is_restarting(changes, waits):
    """It goes on serving the site without the new password."""
    snapshot, observed = make_snapshot(CLOSED), observe(LoadedRoutes(a_key(), digest_routes(OPEN)))
    nodes = {node_id(1): replace(observed.nodes[node_id(1)], **changes)}
    observed = replace(observed, nodes=nodes)
    assert (
        bool(describe_unconfirmed_routes(snapshot, observed, TaskIndex(snapshot), a_key())) is waits
    )


def test_a_closed_route_names_the_proxies_that_cannot_apply_it():
    """A lost one gets a warning, unless it has confirmed the route."""
    snapshot = make_snapshot((replace(OPEN[0], allow=("192.0.2.7",)),))

    def build_state(**changes):
        observed = observe(None)
        node = replace(observed.nodes[node_id(1)], **changes)
        return ClusterState(
            snapshot, TaskIndex(snapshot), LeaderState(replace(observed, nodes={node_id(1): node}))
        )

    lost = build_state(condition=NodeCondition.UNREACHABLE)
    (warning,) = diagnose(lost, list_service_symptoms(lost, a_key(), {}), ()).warnings
    assert (warning.service, warning.cause.endswith(": n1")) == ("web", True)
    loaded = LoadedRoutes(a_key(), ingress_targets(snapshot)[0].digest)
    confirmed = build_state(condition=NodeCondition.UNREACHABLE, routes={a_key(): loaded})
    assert not list_stale_proxies(confirmed, a_key())
