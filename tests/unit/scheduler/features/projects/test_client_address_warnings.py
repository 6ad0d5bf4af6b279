"""`dray up` warns when containers cannot see the addresses of clients."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    NetworkAttachment,
    NetworkSpec,
    NodeCondition,
    ProjectSpec,
    PublishedPort,
    PublishMode,
)
from dray.scheduler.features.projects.core.client_addresses import (
    list_client_address_warnings,
    list_default_address_warnings,
    list_ipv6_client_notes,
)
from dray.scheduler.planning.reconcile import NodeObservation
from tests.support.builders import a_service, an_info


def observe(**changes):
    """Return two nodes, of which the second is changed."""
    infos = (an_info(1), replace(an_info(2), **changes))
    return {info.node_id: NodeObservation(NodeCondition.READY, 0.0, info=info) for info in infos}


@pytest.mark.parametrize(
    ("port", "lacks_return_path", "count"),
    [
        (PublishedPort(80, 8080), True, 1),
        (PublishedPort(80, 8080), False, 0),
        (PublishedPort(80, 8080, mode=PublishMode.HOST), True, 0),
        (PublishedPort(80, 8080, host_ip="127.0.0.1"), True, 0),
    ],
)
def test_only_a_port_forwarded_without_a_return_path_gets_a_warning(port, lacks_return_path, count):
    """It names that node."""
    nodes = observe(lacks_return_path=lacks_return_path)
    project = ProjectSpec("shop", services=(replace(a_service(), ports=(port,)),))
    assert ["n2" in text for text in list_client_address_warnings(project, nodes)] == [True] * count


def test_a_port_that_a_default_address_newly_restricts_gets_a_warning():
    """Also if it has lost its own address."""
    nodes = {id_: replace(n, default_port_address="127.0.0.1") for id_, n in observe().items()}
    plain, named = (
        ProjectSpec("shop", (a_service(ports=(PublishedPort(80, 8080, host_ip=address),)),))
        for address in ("", "192.0.2.1")
    )
    for deployed in (None, named):
        (warning,) = list_default_address_warnings(plain, deployed, nodes)
        assert "on n1, n2 publish web:8080 only on 127.0.0.1" in warning
    assert not list_default_address_warnings(plain, plain, nodes)
    assert not list_default_address_warnings(named, None, nodes)
    assert not list_default_address_warnings(plain, None, observe())


def test_a_kernel_without_a_return_path_gets_a_warning():
    """It names that node."""
    project = ProjectSpec("shop", (replace(a_service(), ports=(PublishedPort(80, 8080),)),))
    (warning,) = list_client_address_warnings(project, observe(lacks_return_path=True))
    assert "n2" in warning


@pytest.mark.parametrize(
    ("port", "has_ipv6", "count"),
    [
        (PublishedPort(80, 8080), True, 1),
        (PublishedPort(80, 8080, mode=PublishMode.HOST), False, 1),
        (PublishedPort(80, 8080, mode=PublishMode.HOST), True, 0),
        (PublishedPort(80, 8080, host_ip="192.0.2.1"), False, 0),
    ],
)
def test_a_new_port_that_hides_ipv6_clients_gets_a_note(port, has_ipv6, count):
    """Only if such clients can reach a node."""
    task = replace(a_service().task, networks=(NetworkAttachment("default"),))
    network = NetworkSpec("default", "shop_default", enable_ipv6=has_ipv6)
    project = ProjectSpec(
        "shop", (replace(a_service(), task=task, ports=(port,)),), networks=(network,)
    )
    nodes = observe(has_public_ipv6=True)
    assert len(list_ipv6_client_notes(project, None, nodes)) == count
    assert not list_ipv6_client_notes(project, project, nodes)
    assert not list_ipv6_client_notes(project, None, observe())
