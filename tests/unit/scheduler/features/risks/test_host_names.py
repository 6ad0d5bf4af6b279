"""Whether a route's name survives the loss of a node."""

from __future__ import annotations

import pytest

from dray.cluster.ingress import PROXY
from dray.model import IngressRoute, ServiceExtensions
from dray.views import EntrySettings, FloatingAddress
from tests.unit.scheduler.features.risks.cluster import Cluster


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        ({"203.0.113.2"}, ["n2 outage host-name"]),
        ({"203.0.113.1", "203.0.113.2"}, []),
        ({"203.0.113.50"}, []),
        ({"198.51.100.1"}, ["assumption host-name"]),
    ],
    ids=["one public address", "two nodes", "floating address", "foreign address"],
)
def test_a_name_that_leads_to_one_node_is_a_risk(addresses, expected):
    """The nodes' public addresses differ from those that they advertise."""
    routes = ServiceExtensions(ingress=(IngressRoute("shop.test", 80),))
    cluster = (
        Cluster().run("web", 1, 2, dray=routes).run(PROXY.service, 1, 2, project=PROXY.project)
    )
    cluster.entry = EntrySettings((FloatingAddress("203.0.113.50"),))
    risks = cluster.predict(addresses={"shop.test": frozenset(addresses)})
    assert [risk for risk in risks if "host-name" in risk] == expected
