"""Exported stack files are regenerated until a user edits them or their migration starts."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dray.cli.workflows.swarm.core.plan import MigrationPlan
from dray.cli.workflows.swarm.importing import select_steps, write_migration_plan
from dray.cli.workflows.swarm.output_directory import freeze_stack_files
from dray.docker_api.core.values import Json
from dray.errors import FailedPrecondition
from tests.unit.cli.swarm.builders import a_listed_service, a_network
from tests.unit.cli.swarm.fakes import FakeEngine, a_context


def planned(folder: Path, *services: Json, **environment: str) -> MigrationPlan:
    """Run the command on a Swarm with some services."""
    stacks = {each["Spec"]["Name"].partition("_")[0] for each in services}
    networks = [a_network(f"{each}_default", each) for each in stacks]
    answers = {"GET_/services": list(services), "GET_/networks": networks, "GET_/tasks": [[]]}
    engine: Any = FakeEngine(**answers)
    making = write_migration_plan(folder / "swarm", a_context(**environment), engine, ())
    return asyncio.run(making)[1]


def web(image: str, stack: str = "shop", **container: Any) -> Json:
    """Return a service."""
    return a_listed_service(f"{stack}_web", stack, container={"Image": image, **container})


def test_exported_files_are_regenerated_until_a_user_edits_them(tmp_path: Path) -> None:
    """What was deployed in between moves, too."""
    file = tmp_path / "swarm/shop/compose.yaml"
    planned(tmp_path, web("app:1"))
    planned(tmp_path, web("app:2"))
    text = file.read_text()
    assert "app:2" in text
    file.write_text(text.replace("app:2", "mine:1"))
    planned(tmp_path, web("app:3"))
    assert "mine:1" in file.read_text()


def test_files_of_a_stack_under_migration_are_not_regenerated(tmp_path: Path) -> None:
    """The Swarm has only a part of it when the command was broken off at the end."""
    file = tmp_path / "swarm/shop/compose.yaml"
    planned(tmp_path, web("app:1"), a_listed_service("shop_db", "shop"))
    before = file.read_text()
    freeze_stack_files(file)
    plan = planned(tmp_path, web("app:1"))
    assert file.read_text() == before
    assert not plan.stacks[0].problems


def test_an_empty_swarm_gives_an_empty_plan(tmp_path: Path) -> None:
    """There is no folder before."""
    assert planned(tmp_path).steps == ()


def test_an_unconvertible_stack_does_not_block_the_others(tmp_path: Path) -> None:
    """Until somebody writes its file."""
    custom = {"Seccomp": {"Mode": "custom", "Profile": "e30="}}
    services = (web("app:1"), web("app:1", "blog", Privileges=custom))
    plan = planned(tmp_path, *services)
    assert {each.project: bool(each.problems) for each in plan.stacks} == {
        "blog": True,
        "shop": False,
    }
    assert [each.project for step in select_steps(plan, ["shop"]) for each in step] == ["shop"]
    with pytest.raises(FailedPrecondition, match="blog"):
        select_steps(plan, ["blog"])
    own = tmp_path / "swarm/blog/compose.yaml"
    own.parent.mkdir()
    own.write_text("name: blog\nservices: {web: {image: app}}\n")
    assert not any(each.problems for each in planned(tmp_path, *services).stacks)


def test_a_project_name_in_the_environment_does_not_rename_stacks(tmp_path: Path) -> None:
    """Each has its own name."""
    plan = planned(tmp_path, web("app:1"), COMPOSE_PROJECT_NAME="other")
    assert not plan.stacks[0].problems
