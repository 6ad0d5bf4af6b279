"""Swarm services migrate without data loss, and roll back if they fail on dray."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.workflows.swarm.core.plan import MigrationStrategy, ServiceMigration, StackMigration
from dray.cli.workflows.swarm.migration import Migrator
from dray.client import Write
from dray.errors import DrayError
from dray.model import ProjectSpec
from dray.views import (
    ApplyProjectResponse,
    ChangeKind,
    ListNodesResponse,
    ListServicesResponse,
    PendingExplanation,
    RemoveProjectResponse,
    ServiceChange,
    WaitOutcome,
    WaitQuery,
    WaitResponse,
    WaitResult,
)
from tests.support.builders import a_slot
from tests.unit.cli.swarm.fakes import Clock
from tests.unit.cli.views.builders import a_service_view

COMPOSE = """
name: shop
services:
  db: {image: "db:1", deploy: {replicas: 1}}
  web: {image: "web:1", ports: ["8080:80", {target: 90, published: 90, mode: host}]}
"""


class FakeClusters:
    """A Swarm, and a cluster of dray that runs everything at once, but for what is ill."""

    def __init__(
        self, *, ill: str = "", has_room: bool = True, broken_by: BaseException | None = None
    ) -> None:
        """Begin with nothing on dray; the log has what happens."""
        self.log: list[str] = []
        self._ill = ill
        self._has_room = has_room
        self._broken_by = broken_by
        self._running: set[str] = set()

    # --- the Swarm ---

    async def stop(self, services: Collection[str]) -> None:
        """End tasks."""
        self.log.append(f"Swarm stops {' '.join(services)}")

    async def start_again(self, services: Collection[str]) -> None:
        """Run them again."""
        self.log.append(f"Swarm starts {' '.join(services)}")

    async def remove(self, services: Collection[str]) -> None:
        """End them for good."""
        self.log.append(f"Swarm removes {' '.join(services)}")

    # --- dray ---

    async def apply_project(
        self,
        project: ProjectSpec,
        write: Write | None = None,
        *,
        registry_credentials: Mapping[str, bytes],
    ) -> ApplyProjectResponse:
        """Run a project, and log which ports it takes over."""
        if write is not None and write.dry_run:
            pending = PendingExplanation((a_slot(),), "no node has its labels")
            return ApplyProjectResponse(unplaced=() if self._has_room else (pending,))
        taken = [p.published for each in project.services for p in each.ports if p.takes_over]
        names = [each.name for each in project.services]
        self._running |= set(names)
        self.log.append(" ".join(["dray runs", *names, *(f"on {port}" for port in taken)]))
        changes = tuple(ServiceChange(name, ChangeKind.CREATED, 1) for name in names)
        return ApplyProjectResponse(services=changes)

    async def wait(self, query: WaitQuery) -> AsyncGenerator[WaitResponse]:
        """Report the result at once."""
        if self._broken_by is not None and self.log[-2:-1] == ["Swarm stops db"]:
            raise self._broken_by
        result = WaitResult(WaitOutcome.CONVERGED)
        if any(change.service == self._ill for change in query.changes):
            result = WaitResult(WaitOutcome.PAUSED, f"the update of {self._ill} has stopped")
        yield WaitResponse(result=result)

    async def list_nodes(self) -> ListNodesResponse:
        """Return no node with a fault."""
        return ListNodesResponse()

    async def list_services(self, project: str) -> ListServicesResponse:
        """Return what runs."""
        return ListServicesResponse(services=tuple(map(a_service_view, sorted(self._running))))

    async def remove_project(self, project: str) -> RemoveProjectResponse:
        """End all of it."""
        self.log.append(f"dray ends {project}")
        self._running.clear()
        return RemoveProjectResponse()


async def moved(
    folder: Path, world: FakeClusters, *paused: str, compose: str = COMPOSE
) -> DrayError | None:
    """Move the stack; return why that failed."""
    file = folder / "compose.yaml"
    await asyncio.to_thread(file.write_text, compose)
    services = [
        ServiceMigration(
            name,
            name,
            "1",
            MigrationStrategy.PAUSED if name in paused else MigrationStrategy.BESIDE,
        )
        for name in ("db", "web")
    ]
    step: Sequence[StackMigration] = [StackMigration("shop", "shop", str(file), tuple(services))]
    context = Context(CliSettings(), io.StringIO(), io.StringIO())
    both: Any = world
    try:
        await Migrator(both, both, context, Clock(), 5.0).migrate_step(step)
    except DrayError as error:
        return error
    return None


async def test_a_swarm_service_stops_only_after_it_runs_on_dray(tmp_path: Path) -> None:
    """Ports of all machines are taken over once all is well, and given back to the file's rule."""
    world = FakeClusters()
    assert await moved(tmp_path, world) is None
    assert world.log == [
        "dray runs db web on 90",
        "dray runs db web on 8080 on 90",
        "Swarm removes db web",
        "dray runs db web",
    ]


async def test_a_single_instance_service_stops_on_swarm_first(tmp_path: Path) -> None:
    """All that bears it is there by then."""
    world = FakeClusters()
    assert await moved(tmp_path, world, "db") is None
    assert world.log[:3] == ["dray runs web on 90", "Swarm stops db", "dray runs db web on 90"]


@pytest.mark.parametrize(
    ("ill", "paused", "log"),
    [
        ("web", (), ["dray runs db web on 90", "dray ends shop", "Swarm starts "]),
        (
            "db",
            ("db",),
            [
                "dray runs web on 90",
                "Swarm stops db",
                "dray runs db web on 90",
                "dray ends shop",
                "Swarm starts db",
            ],
        ),
    ],
    ids=["beside", "paused"],
)
async def test_a_service_that_fails_on_dray_rolls_back_to_swarm(
    tmp_path: Path, ill: str, paused: tuple[str, ...], log: list[str]
) -> None:
    """The Swarm only goes on when dray has ended what must not run twice."""
    world = FakeClusters(ill=ill)
    assert await moved(tmp_path, world, *paused) is not None
    assert world.log == log


async def test_a_stack_that_does_not_fit_is_not_migrated(tmp_path: Path) -> None:
    """Nothing has happened by then."""
    world = FakeClusters(has_room=False)
    error = await moved(tmp_path, world, "db")
    assert error is not None
    assert "no node has its labels" in error.message
    assert world.log == []


@pytest.mark.parametrize("error", [asyncio.CancelledError(), OSError(5, "terminal is gone")])
async def test_an_interrupted_migration_resumes_the_swarm_services(
    tmp_path: Path, error: BaseException
) -> None:
    """A database does not stay stopped on both sides."""
    world = FakeClusters(broken_by=error)
    with pytest.raises(type(error)):
        await moved(tmp_path, world, "db")
    assert world.log[-2:] == ["dray ends shop", "Swarm starts db"]


@pytest.mark.parametrize(
    ("old", "new"), [("db: {", "database: {"), ("name: shop", "name: store")], ids=["db", "shop"]
)
async def test_a_stack_whose_file_renames_a_service_or_the_project_is_not_migrated(
    tmp_path: Path, old: str, new: str
) -> None:
    """Nobody would know that both sides have the same data."""
    world = FakeClusters()
    error = await moved(tmp_path, world, "db", compose=COMPOSE.replace(old, new))
    assert error is not None
    assert world.log == []
