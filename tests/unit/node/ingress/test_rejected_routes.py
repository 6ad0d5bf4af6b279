"""Only the routes and certificates that the proxy rejects are left out."""

from dataclasses import replace

import pytest

from dray.cluster.node_messages import IngressCertificate, IngressConfig, IngressTarget
from dray.model import IngressRoute, ServiceKey
from dray.node.features.ingress.core.isolation import (
    find_rejected_parts,
    list_loaded_routes,
    omit_newly_closed,
    omit_rejected,
)

BAD_PORT = 666


def route(project, port=80, service="web", **options):
    """Return a route of a project, by default on PROJECT.test."""
    host = options.pop("host", f"{project}.test")
    return IngressTarget(ServiceKey(project, service), "", IngressRoute(host, port, **options))


def check(config):
    """Reject a port, a chain, and a route that occurs twice."""
    routes = [target.route for target in config.targets]
    is_bad = any(item.port == BAD_PORT for item in routes) or len(set(routes)) < len(routes)
    return "no" if is_bad or any(item.chain == b"bad" for item in config.certificates) else None


def isolate(wanted, loaded=None):
    """Return what gets loaded, the errors by project, and the number of dry runs."""
    loaded = loaded or IngressConfig()
    search, error, runs = find_rejected_parts(wanted, loaded), None, 0
    try:
        while True:
            error, runs = check(search.send(error)), runs + 1
    except StopIteration as end:
        rejected = end.value
    results = list_loaded_routes(wanted, rejected)
    errors = {item.service.project: item.error for item in results if item.error}
    return omit_rejected(wanted, loaded, rejected), errors, runs


def test_a_rejected_route_drops_all_routes_of_its_service_and_no_others():
    """Its other route would serve the path that the rejected one protects."""
    good = (route("bank"), route("shop", service="api", host="api.test"))
    bad = (route("shop"), route("shop", BAD_PORT, path="/admin"))
    config, errors, _ = isolate(IngressConfig((*bad, *good)))
    assert (config.targets, errors) == (good, {"shop": "no"})


@pytest.mark.parametrize(("host", "is_kept"), [("shop.test", True), ("new.test", False)])
def test_a_rejected_service_keeps_its_loaded_routes_for_unchanged_hosts(host, is_kept):
    """Another project's change is loaded either way."""
    loaded = IngressConfig((route("bank"), route("shop")))
    wanted = IngressConfig((route("bank", 81), route("shop", BAD_PORT, host=host)))
    config, errors, _ = isolate(wanted, loaded)
    assert config.targets == (route("bank", 81), *[route("shop")] * is_kept)
    assert errors == {"shop": "no"}


@pytest.mark.parametrize(("owner", "is_kept"), [("shop", True), ("former", False)])
def test_a_rejected_certificate_is_reported_to_the_project_that_supplied_it(owner, is_kept):
    """The loaded one stays, unless it was another project's."""
    old, guest = IngressCertificate(b"old", b"", "a.test"), route("blog", host="a.test", path="/b")
    loaded = IngressConfig((route(owner, host="a.test", certificate="tls"),), (old,))
    targets = (guest, route("shop", host="a.test", certificate="tls"))
    config, errors, _ = isolate(IngressConfig(targets, (replace(old, chain=b"bad"),)), loaded)
    assert (config.targets, config.certificates) == (targets, (old,) * is_kept)
    assert errors == {"shop": "the certificate of a.test: no"}


def test_of_two_conflicting_routes_the_newer_is_rejected():
    """Whatever their order."""
    first, second = route("bank", host="a.test"), route("shop", host="a.test")
    wanted = IngressConfig((first, second))
    assert isolate(wanted, IngressConfig((second,)))[1] == {"bank": "no"}
    assert isolate(wanted, IngressConfig((first,)))[1] == {"shop": "no"}


def test_isolating_500_bad_routes_takes_under_40_dry_runs():
    """Other projects' changes wait for the search."""
    bad = [route("mall", BAD_PORT, f"s{n}", path=f"/{n}") for n in range(500)]
    config, _, runs = isolate(IngressConfig((route("bank"), *bad, route("shop"))))
    assert config.targets == (route("bank"), route("shop"))
    assert runs < 40


def test_an_open_route_never_stands_in_for_a_closed_one():
    """Neither for one that is rejected, nor in the start-up file of a proxy that stays away."""
    loaded = IngressConfig((route("bank"), route("shop")))
    wanted = IngressConfig((route("bank"), route("shop", BAD_PORT, allow=("192.0.2.7",))))
    assert isolate(wanted, loaded)[0].targets == (route("bank"),)
    assert omit_newly_closed(loaded, wanted).targets == (route("bank"),)
