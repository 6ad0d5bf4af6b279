"""Whether a route's name survives the loss of a node."""

from __future__ import annotations

import pytest

from dray.cluster.ingress import PROXY
from dray.model import IngressRoute, PublishedPort, ServiceExtensions
from dray.scheduler.store.core.dns_records import DnsZoneRecord
from dray.views import DnsName, EntrySettings, FloatingAddress, FloatingReport
from tests.unit.scheduler.features.risks.cluster import Cluster

FLOATING = "203.0.113.50"


def predict(cluster, addresses):
    """Return the risks of a name with these addresses, when n1 and n2 run the proxies."""
    routes = ServiceExtensions(ingress=(IngressRoute("shop.test", 80),))
    cluster.run("web", 1, 2, dray=routes).run(PROXY.service, 1, 2, project=PROXY.project)
    cluster.entry = EntrySettings((FloatingAddress(FLOATING),))
    risks = cluster.predict(addresses={"shop.test": frozenset(addresses)})
    return [risk for risk in risks if "host-name" in risk]


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        ({"203.0.113.2"}, ["n2 outage host-name"]),
        ({"203.0.113.1", "203.0.113.2"}, []),
        ({FLOATING}, []),
        ({"198.51.100.1"}, ["assumption host-name"]),
    ],
    ids=["one public address", "two nodes", "floating address", "foreign address"],
)
def test_a_name_that_leads_to_one_node_is_a_risk(addresses, expected):
    """The nodes' public addresses differ from those that they advertise."""
    assert predict(Cluster(), addresses) == expected


def test_a_floating_address_that_no_other_node_can_take_is_a_risk():
    """The others may lack keepalived."""
    cluster = Cluster()
    cluster.floating[1] = FloatingReport((FLOATING,))
    assert predict(cluster, {FLOATING}) == ["n1 outage host-name"]


def test_a_kept_name_with_one_public_node_is_a_risk():
    """It never gets a private address."""
    cluster = Cluster()
    cluster.dns_zones["test"] = DnsZoneRecord("test", names=(DnsName("shop.test"),))
    cluster.public_addresses[2] = ""
    assert predict(cluster, {"203.0.113.1"}) == ["n1 outage host-name"]


def test_the_name_of_a_projects_own_proxy_is_an_assumption():
    """No route says which name it is."""
    cluster = Cluster().run("web", 1, 2, ports=(PublishedPort(443, 443),))
    assert "dray ingress dns add" in cluster.predict()["assumption host-name"]
