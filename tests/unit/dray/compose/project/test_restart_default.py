"""A service is restarted only if its own entry says so."""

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
    ("keys", "expected"),
    [
        ("", NEVER),
        ("deploy: {resources: {limits: {memory: 128M}}}", NEVER),
        ("deploy: {placement: {constraints: [node.role == manager]}}", NEVER),
        ("scale: 2", NEVER),
        ("scale: 2, deploy: {labels: {a: b}}", NEVER),
        ("deploy: {mode: replicated-job, replicas: 2}", NEVER),
        ("deploy: {replicas: 1}", ALWAYS),
        ("deploy: {mode: global}", ALWAYS),
        ("deploy: {restart_policy: {delay: 5s}}", ALWAYS),
        (
            "restart: on-failure, deploy: {restart_policy: {delay: 5s}}",
            RestartPolicy(RestartCondition.ON_FAILURE),
        ),
    ],
)
def test_only_replicas_a_mode_or_a_policy_keep_a_service_running_and_no_other(keys, expected):
    """A memory limit says nothing about whether a seed may run twice."""
    policies = restarts(DB, f"services: {{web: {{image: web, {keys}}}}}")
    assert policies == {"db": NEVER, "web": expected}


def test_an_explicit_restart_applies_in_compose_and_stack_files() -> None:
    """`restart` is older than `deploy`, and people write it in stacks, too."""
    text = "services: {{db: {{image: db, restart: {}}}, web: {{image: web, {}}}}}"
    assert restarts(text.format("always", ""))["db"] == ALWAYS
    assert restarts(text.format('"no"', "deploy: {replicas: 2}"))["db"].is_forbidden


@pytest.mark.parametrize(
    ("keys", "is_forbidden"),
    [("", False), ('restart: "no"', True), ("deploy: {restart_policy: {condition: none}}", True)],
)
def test_a_stated_no_differs_from_no_policy(keys, is_forbidden):
    """Only the first keeps a service down after its node has failed."""
    policy = restarts(f"services: {{db: {{image: db, {keys}}}}}")["db"]
    assert (policy.condition, policy.is_forbidden) == (RestartCondition.NONE, is_forbidden)
