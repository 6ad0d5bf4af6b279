"""The draft's `jobs:` are services that run when they are triggered."""

from __future__ import annotations

import pytest

from dray.compose import Loaded, LoadRequest, Rejected, load
from dray.model import ONLY_BY_HAND, ServiceModeKind, ServiceSpec
from tests.support.compose_cases.files import FOLDER, MemoryFiles


def load_files(*files: str) -> Loaded | Rejected:
    """Load files, each laid over the one before."""
    named = {f"{number}.yaml": text for number, text in enumerate(files)}
    paths = tuple(f"{FOLDER}/{name}" for name in named)
    return load(LoadRequest(paths, project_name="shop", environment=()), MemoryFiles(named))


def services(*files: str) -> dict[str, ServiceSpec]:
    """Return what the files come to."""
    result = load_files(*files)
    assert isinstance(result, Loaded), "\n".join(map(str, result.problems))
    return {each.name: each for each in result.project.services}


def test_top_level_jobs_support_schedules_depends_on_and_extends() -> None:
    """Variables, networks, dependencies and `extends` work as in a service."""
    found = services(
        """
services:
  db: {image: db}
jobs:
  dump:
    image: db
    command: dump
    depends_on: [db]
    triggers: {schedule: "0 3 * * *"}
  migrate: {extends: dump, command: migrate}
"""
    )
    assert found["db"].dray.schedule == ""
    assert found["dump"].dray.schedule == "0 3 * * *"
    assert found["migrate"].task.container.command == ("migrate",)
    for name in ("dump", "migrate"):
        assert found[name].mode.kind is ServiceModeKind.REPLICATED_JOB
        assert [each.service for each in found[name].depends_on] == ["db"]


def test_an_override_file_keeps_a_jobs_schedule() -> None:
    """What it does not say stays; a job that no file triggers runs by hand."""
    first = "jobs: {dump: {image: a, triggers: {schedule: '@daily'}}, load: {image: a}}"
    found = services(first, "jobs: {dump: {image: b}}")
    assert found["dump"].task.container.image.reference == "b"
    assert found["dump"].dray.schedule == "0 0 * * *"
    assert found["load"].dray.schedule == ONLY_BY_HAND


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("services: {a: {image: x}}\njobs: {a: {image: x}}", "jobs.a"),
        ("jobs: {a: {image: x, triggers: {manual: false}}}", "jobs.a.triggers.manual"),
        ("jobs: {a: {image: x, triggers: {shedule: '@daily'}}}", "jobs.a.triggers.shedule"),
        ("jobs: {a: {image: x, trigers: {}}}", "services.a.trigers"),
        ("jobs: [a]", "jobs"),
    ],
)
def test_job_errors_are_reported_once_with_their_position(text: str, path: str) -> None:
    """Each is told once, with its line."""
    result = load_files(text)
    assert isinstance(result, Rejected)
    assert [each.path for each in result.problems] == [path]
    assert result.problems[0].position is not None
