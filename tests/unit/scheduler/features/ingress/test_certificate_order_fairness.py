"""Projects take turns at the certificate orders."""

from dray.model import IngressRoute, ServiceExtensions
from dray.scheduler.state.core.ingress.routes import RequiredCertificate, order_by_project_turns
from tests.support.builders import a_record, a_service, a_snapshot


def test_certificate_orders_take_turns_between_projects():
    """Its ongoing orders count, and its own order stays."""
    hosts = {"mall": ["a.test", "b.test", "c.test"], "shop": ["shop.test"]}
    records = [
        a_record(
            a_service(dray=ServiceExtensions(ingress=tuple(IngressRoute(n, 80) for n in names))),
            project=project,
        )
        for project, names in hosts.items()
    ]
    due = [RequiredCertificate(host, "acme") for host in ("c.test", "b.test", "shop.test")]
    ordered = order_by_project_turns(a_snapshot(records), due, ["a.test"])
    assert [item.host for item in ordered] == ["shop.test", "c.test", "b.test"]
