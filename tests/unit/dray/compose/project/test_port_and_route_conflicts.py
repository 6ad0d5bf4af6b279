"""Conflicts between published ports, and between routes, are detected."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest

from dray.cluster.ingress import IMAGE, PROXY, Acme, proxy_project
from dray.compose.checks.acceptance import find_contradictions
from dray.errors import AlreadyExists
from dray.model import (
    IngressRoute,
    ProjectSpec,
    PublishedPort,
    PublishMode,
    ServiceExtensions,
    ServiceKey,
)
from dray.scheduler.commands.core.rules.published_ports import assign_published_ports
from tests.support.builders import a_key, a_record, a_service, a_snapshot

HOST = PublishMode.HOST
ALL = PublishMode.INGRESS


@pytest.mark.parametrize(
    ("ports", "clashing"),
    [
        ({"a": [("127.0.0.1", ALL)], "b": [("192.0.2.1", ALL)], "c": [("", ALL)]}, ["c"]),
        ({"a": [("", HOST)], "b": [("", HOST)]}, []),
        ({"a": [("", HOST)], "b": [("", HOST), ("0.0.0.0", HOST)]}, ["b"]),  # noqa: S104
        ({"a": [("127.0.0.1", HOST)], "b": [("127.0.0.2", ALL)], "c": [("::", HOST)]}, ["c"]),
        ({"a": [("", HOST)], "b": [("127.0.0.1", HOST)], "c": [("127.0.0.1", ALL)]}, ["c"]),
    ],
    ids=["all addresses", "two nodes", "twice", "the second of two", "hidden by another"],
)
def test_services_that_publish_the_same_port_and_address_conflict(
    ports: dict[str, list[tuple[str, PublishMode]]], clashing: list[str]
) -> None:
    """With `mode: host` on both, two services run on different nodes."""
    services = (
        a_service(
            name,
            ports=tuple(PublishedPort(80, 8080, host_ip=at, mode=mode) for at, mode in listed),
        )
        for name, listed in ports.items()
    )
    project = ProjectSpec("shop", tuple(services))
    assert [each.path[1] for each in find_contradictions(project, None)] == clashing
    taken = bool({name for name in clashing if len(ports[name]) == 1})
    with pytest.raises(AlreadyExists) if taken else contextlib.nullcontext():
        assign_published_ports(a_snapshot(), "shop", project.services)  # also between projects


def test_the_ingress_proxy_and_a_service_cannot_both_publish_port_80() -> None:
    """Port 80 on all nodes is theirs, or that of whoever has published it before."""
    web = replace(a_service("web"), ports=(PublishedPort(80, 80),))
    proxy = proxy_project(IMAGE, Acme(), is_everywhere=True).services[0]
    with_proxy = replace(a_snapshot(), services={PROXY: a_record(proxy)})
    with pytest.raises(AlreadyExists, match="port 80/tcp"):
        assign_published_ports(with_proxy, "shop", [web])
    with_web = replace(a_snapshot(), services={a_key("web"): a_record(web)})
    with pytest.raises(AlreadyExists, match="port 80/tcp"):
        assign_published_ports(with_web, PROXY.project, [proxy])
    assert assign_published_ports(a_snapshot(), PROXY.project, [proxy]) == [proxy]


def test_a_route_already_used_by_another_project_is_refused() -> None:
    """The refusal names the field, for whoever has its line."""
    routes = ServiceExtensions(ingress=(IngressRoute("a.test", 80),))
    web = replace(a_service("web"), dray=routes)
    taken = replace(a_snapshot(), services={ServiceKey("other", "web"): a_record(web)})
    with pytest.raises(AlreadyExists, match="is already used by other/web") as refused:
        assign_published_ports(taken, "shop", [web])
    assert refused.value.context["field"] == "services.web.x-dray.ingress"
    assert assign_published_ports(a_snapshot(), "shop", [web]) == [web]


@pytest.mark.parametrize("path", ["/CGI-BIN", "/cgi%2dbin"])
def test_paths_differing_only_in_case_or_escaping_conflict(path: str) -> None:
    """The proxy matches paths in any letter case, and unescaped."""
    first, second = (
        a_service(dray=ServiceExtensions(ingress=(IngressRoute("a.test", 80, text),)))
        for text in ("/cgi-bin", path)
    )
    with pytest.raises(AlreadyExists, match="is already used by other/web"):
        assign_published_ports(a_snapshot([a_record(first, project="other")]), "shop", [second])
