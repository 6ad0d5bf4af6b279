"""The default restart policy is that of Compose or Swarm, depending on the file."""

from __future__ import annotations

import pytest

from dray.compose import Loaded, LoadRequest, load
from dray.model import RestartCondition, RestartPolicy
from tests.support.compose_cases.files import FOLDER, MemoryFiles

NEVER, ALWAYS = RestartPolicy(RestartCondition.NONE), RestartPolicy(RestartCondition.ANY)


def restarts(*texts: str) -> dict[str, RestartPolicy]:
    """Return how each service of some merged files is restarted."""
    files = {f"{number}.yaml": text for number, text in enumerate(texts)}
    request = LoadRequest(tuple(f"{FOLDER}/{name}" for name in files))
    result = load(request, MemoryFiles(files))
    assert isinstance(result, Loaded), result
    assert result.refusals == ()
    return {each.name: each.task.restart for each in result.project.services}


DB = "services: {db: {image: db}}"


@pytest.mark.parametrize(
    ("deploy", "expected"),
    [
        ("", NEVER),
        ("deploy: {replicas: 2}", ALWAYS),
        ("deploy: {labels: {a: b}}, profiles: [off]", ALWAYS),
    ],
    ids=["compose", "stack", "off"],
)
def test_one_deploy_key_gives_all_services_swarms_restart_default(
    deploy: str, expected: RestartPolicy
) -> None:
    """Stacks have services without one as well, and Swarm restarts these, too."""
    assert restarts(DB, f"services: {{web: {{image: web, {deploy}}}}}")["db"] == expected


def test_an_explicit_restart_applies_in_compose_and_stack_files() -> None:
    """`restart` is older than `deploy`, and people write it in stacks, too."""
    text = "services: {{db: {{image: db, restart: {}}}, web: {{image: web, {}}}}}"
    assert restarts(text.format("always", ""))["db"] == ALWAYS
    assert restarts(text.format('"no"', "deploy: {replicas: 2}"))["db"] == NEVER
