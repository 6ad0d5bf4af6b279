"""A Swarm service that is suspended for migration can be restored."""

from __future__ import annotations

import pytest

from dray.cli.workflows.swarm.core.suspension import (
    build_suspended_spec,
    get_saved_data_nodes,
    is_suspended,
    restore_original_spec,
)
from dray.docker_api.core.values import Json
from tests.unit.cli.swarm.builders import a_listed_service


@pytest.mark.parametrize(
    ("mode", "replicas", "constraints"),
    [({"Replicated": {"Replicas": 3}}, 0, None), ({"Global": {}}, None, ["node.id == none"])],
    ids=["replicated", "global"],
)
def test_a_suspended_service_is_restored_to_its_original_spec(
    mode: Json, replicas: int | None, constraints: list[str] | None
) -> None:
    """Nothing of it is lost, whoever reads it next."""
    service = a_listed_service("shop_db", "shop", Mode=mode)
    held = service | {"Spec": build_suspended_spec(service["Spec"])}
    assert (is_suspended(service), is_suspended(held)) == (False, True)
    assert restore_original_spec(held) == service == restore_original_spec(service)
    assert held["Spec"]["Mode"].get("Replicated", {}).get("Replicas") == replicas
    placement = held["Spec"]["TaskTemplate"].get("Placement", {})
    assert placement.get("Constraints") == constraints


@pytest.mark.parametrize("mode", [{"Replicated": {"Replicas": 1}}, {"Global": {}}])
def test_a_restored_service_is_constrained_to_its_data_nodes(mode: Json) -> None:
    """The Swarm knows no task of it by then; what was asked for stays, and is not said twice."""
    placed = {"Placement": {"Constraints": ["node.role == worker"]}}
    service = a_listed_service("shop_db", "shop", template=placed, Mode=mode)
    for _ in range(2):
        held = service | {"Spec": build_suspended_spec(service["Spec"], ["n2"], ["node.id == n2"])}
        assert get_saved_data_nodes(held) == ("n2",)
        service = restore_original_spec(held)
        constraints = service["Spec"]["TaskTemplate"]["Placement"]["Constraints"]
        assert constraints == ["node.role == worker", "node.id == n2"]
