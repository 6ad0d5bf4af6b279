"""A diff tells every difference, and nothing else."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from hypothesis import given

from dray.compose.changes.diff import ServiceEffect, diff_projects
from dray.model import RestartPolicy, ServiceSpec
from tests.property.compose_strategies import SERVICES, TOP
from tests.support.compose_configs import a_config, project_of


@given(SERVICES, SERVICES, TOP, TOP)
def test_a_diff_is_empty_for_equal_projects_only(
    old: dict[str, Any], new: dict[str, Any], top_old: dict[str, Any], top_new: dict[str, Any]
) -> None:
    """Two projects that differ have a diff; one and the same has none."""
    before = project_of(a_config(old, **top_old)).project
    after = project_of(a_config(new, **top_new)).project
    assert diff_projects(before, before).is_empty
    assert diff_projects(before, after).is_empty == (before == after)


@given(SERVICES, SERVICES)
def test_a_service_is_replaced_only_if_its_container_ports_or_kind_change(
    old: dict[str, Any], new: dict[str, Any]
) -> None:
    """What makes a container, its ports and its kind replace a service; the rest is not new."""
    before, after = (project_of(a_config(each)).project for each in (old, new))
    effects = [each.effect for each in diff_projects(before, after).services]
    is_replaced = _replacing(before.services[0]) != _replacing(after.services[0])
    assert (effects == [ServiceEffect.REPLACED]) == is_replaced


def _replacing(service: ServiceSpec) -> object:
    most = service.placement.replicas_per_node_max
    task = replace(service.task, restart=RestartPolicy())
    return task, service.ports, service.mode.kind, most, service.dray.singleton
