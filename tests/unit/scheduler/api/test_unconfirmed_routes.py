"""A route counts as deployed when every serving proxy has loaded it."""

from dataclasses import replace

import pytest

from dray.cluster.ingress import PROXY
from dray.model import (
    AttemptReport,
    AttemptState,
    IngressRoute,
    NodeCondition,
    ServiceExtensions,
    SlotKey,
)
from dray.scheduler.api.core.unconfirmed_routes import describe_unconfirmed_routes
from dray.scheduler.ingress.core.routes import digest_routes
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from tests.builders import (
    a_key,
    a_record,
    a_service,
    a_snapshot,
    a_task,
    node_id,
)

OPEN = (IngressRoute("bank.test", 80),)
CLOSED = (replace(OPEN[0], users=(("bob", "hash"),)),)


def describe(wanted, loaded, error="", state=AttemptState.RUNNING):
    """Compare shop/web's routes with those of one proxy; None: its node is too old to report."""
    proxy = a_task(1, SlotKey(PROXY.project, PROXY.service, 1))
    record = a_record(a_service(dray=ServiceExtensions(ingress=wanted)))
    snapshot = a_snapshot([record], {1: [proxy]})
    digests = None if loaded is None else {a_key(): digest_routes(loaded)}
    node = NodeObservation(NodeCondition.READY, 0.0, route_digests=digests, ingress_error=error)
    observed = ObservedState(
        {node_id(1): node}, {proxy.task_id: AttemptReport(proxy.task_id, 1, state)}
    )
    return describe_unconfirmed_routes(snapshot, observed, TaskIndex(snapshot), a_key())


@pytest.mark.parametrize(("wanted", "loaded"), [(OPEN, ()), (CLOSED, OPEN), ((), OPEN)])
def test_a_new_changed_or_removed_route_waits_for_the_proxy(wanted, loaded):
    """With the proxy's reason, if it has one."""
    assert describe(wanted, loaded)[0].endswith(" yet")
    assert describe(wanted, loaded, "bad key")[0].endswith("rejects its configuration: bad key")


def test_nothing_else_is_waited_for():
    """Not another service's rejected route, a proxy that is not running, or an older node."""
    assert not describe(OPEN, OPEN, "bad key")
    assert not describe(CLOSED, OPEN, state=AttemptState.FAILED)
    assert not describe(CLOSED, None)
