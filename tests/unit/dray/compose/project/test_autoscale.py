"""Autoscaling settings load from `x-dray` and from docker-swarm-autoscaler's labels."""

from __future__ import annotations

from typing import Any

import pytest

from dray.compose import Loaded, Rejected
from dray.errors import InvalidRequest
from dray.model import Autoscale, ProjectSpec, PrometheusTarget, ServiceExtensions
from dray.scheduler.commands.core.rules.checks import check_project
from tests.support.builders import a_service
from tests.unit.dray.compose.project.autoscale_files import loaded

_QUERY = {"url": "http://10.0.0.5:9090", "query": "sum(up)", "target": 5}


@pytest.mark.parametrize(
    ("words", "path"),
    [
        ({"min": 5, "max": 2, "cpu_percent": 50}, ""),
        ({"min": 0, "max": 2, "prometheus": _QUERY}, ".min"),
        ({"min": 1, "max": 2}, ""),
        ({"min": 1, "max": 2, "memory_percent": 50}, ".memory_percent"),
        ({"min": 1, "max": 2, "prometheus": {**_QUERY, "url": "ftp://a"}}, ".prometheus.url"),
        (
            {"min": 1, "max": 2, "prometheus": {**_QUERY, "url": "http://a:99999"}},
            ".prometheus.url",
        ),
        ({"min": 1, "max": 2, "prometheus": {**_QUERY, "url": "http://[::1"}}, ".prometheus.url"),
        ({"min": 1, "max": 2, "requests": 5}, ".requests"),
    ],
    ids=[
        "bounds",
        "zero",
        "nothing to look at",
        "no memory reserved",
        "no web address",
        "no such port",
        "half an address",
        "no route",
    ],
)
def test_invalid_autoscale_settings_are_refused_by_loader_and_api(
    words: dict[str, Any], path: str
) -> None:
    """The loader names the line, and the API refuses the same of other programs."""
    found = loaded(**{"x-dray": {"autoscale": words}})
    assert isinstance(found, Rejected)
    assert [each.path for each in found.problems] == [f"services.web.x-dray.autoscale{path}"]
    names = ("min", "max", "cpu_percent", "memory_percent", "connections", "requests")
    query = PrometheusTarget(**words["prometheus"]) if "prometheus" in words else None
    low, high, cpu, memory, connections, requests = (words.get(name, 0) for name in names)
    scaled = ServiceExtensions(
        autoscale=Autoscale(low, high, cpu, memory, connections, query, None, requests)
    )
    with pytest.raises(InvalidRequest, match="autoscale"):
        check_project(ProjectSpec("shop", (a_service(dray=scaled),)))


@pytest.mark.parametrize(
    ("labels", "expected", "noted"),
    [
        ({"": "true", ".minimum": "2", ".maximum": "8"}, Autoscale(2, 8, 77), []),
        ({"": "true", ".minimum": "0", ".maximum": "8"}, Autoscale(1, 8, 77), []),
        ({"": "true", ".maximum": "8"}, Autoscale(1, 8, 77), []),
        ({"": "yes", ".maximum": "8"}, None, []),
        ({"": "true"}, None, [""]),
        ({"": "true", ".maximum": "many"}, None, ["", ".maximum"]),
    ],
)
def test_docker_swarm_autoscaler_labels_become_autoscale_settings(
    labels: dict[str, str], expected: Autoscale | None, noted: list[str]
) -> None:
    """They mean the same; what has no effect is said."""
    names = {f"swarm.autoscaler{key}": value for key, value in labels.items()}
    found = loaded(deploy={"labels": names})
    assert isinstance(found, Loaded)
    (service,) = found.project.services
    assert service.dray.autoscale == expected
    assert dict(service.labels) == names
    told = [each.path.rpartition("swarm.autoscaler")[2] for each in found.ignored]
    assert sorted(told) == noted
