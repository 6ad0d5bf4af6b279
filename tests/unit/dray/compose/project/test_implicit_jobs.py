"""A service that others wait for to complete is a job, as Compose files mean it."""

from __future__ import annotations

from typing import Final

import pytest

from dray.compose import Loaded, LoadRequest, load
from dray.model import RestartCondition, RestartPolicy, ServiceMode, ServiceModeKind, ServiceSpec
from tests.support.compose_cases.files import places_of

JOB: Final = ServiceModeKind.REPLICATED_JOB
COMPLETED: Final = "service_completed_successfully"
ON_FAILURE: Final = RestartPolicy(RestartCondition.ON_FAILURE)
NEVER: Final = RestartPolicy(RestartCondition.NONE)
TEXT: Final = """\
name: shop
services:
  migrate:
    image: app
    {keys}
  web:
    image: app
    depends_on: {{migrate: {{condition: {condition}}}}}
    {web}
"""


class _Files:
    """Files in memory, by path."""

    def __init__(self, **texts: str) -> None:
        self.texts = {f"/p/{name}.yaml": text for name, text in texts.items()}

    def read(self, path: str, bytes_max: int) -> bytes | None:
        """Return a file."""
        return self.texts[path].encode()[: bytes_max + 1] if self.exists(path) else None

    def exists(self, path: str) -> bool:
        """Return whether there is one."""
        return path in self.texts


def loaded(profiles: tuple[str, ...] = (), **texts: str) -> Loaded:
    """Load files that are merged in the order given."""
    files = _Files(**texts)
    result = load(LoadRequest(tuple(files.texts), profiles=profiles), files)
    assert isinstance(result, Loaded), result
    return result


def text_of(
    keys: str = "", web: str = "", condition: str = "service_completed_successfully"
) -> str:
    """Return a file whose web waits for migrate."""
    return TEXT.format(keys=keys, web=web, condition=condition)


def test_a_job_stays_a_job_when_its_dependents_profile_is_inactive() -> None:
    """A migration does not become a service without end because a profile is off."""
    waits = text_of(web="profiles: [front]")
    on, off = loaded(("front",), compose=waits), loaded(compose=waits)
    assert migrate_of(on) == migrate_of(off)


def migrate_of(result: Loaded) -> ServiceSpec:
    """Return the service that is waited for, of a file that is taken whole."""
    assert result.refusals == ()
    return next(each for each in result.project.services if each.name == "migrate")


@pytest.mark.parametrize(
    ("keys", "mode", "restart"),
    [
        ("", ServiceMode(JOB, 1), NEVER),
        ('restart: "no"', ServiceMode(JOB, 1), NEVER),
        (
            "restart: on-failure:3",
            ServiceMode(JOB, 1),
            RestartPolicy(RestartCondition.ON_FAILURE, attempts_max=3),
        ),
        ("scale: 2", ServiceMode(JOB, 2), NEVER),
        (
            "deploy: {restart_policy: {max_attempts: 2}}",
            ServiceMode(JOB, 1),
            RestartPolicy(RestartCondition.ON_FAILURE, attempts_max=2),
        ),
        ("deploy: {mode: global-job}", ServiceMode(ServiceModeKind.GLOBAL_JOB, 0), NEVER),
    ],
    ids=["bare", "no", "on-failure", "scale", "policy", "mode"],
)
def test_a_service_awaited_for_completion_becomes_a_job(
    keys: str, mode: ServiceMode, restart: RestartPolicy
) -> None:
    """It needs no deploy.mode, and is restarted on failure only if it says so."""
    spec = migrate_of(loaded(compose=text_of(keys)))
    assert (spec.mode, spec.task.restart) == (mode, restart)


@pytest.mark.parametrize("condition", ["service_started", "service_healthy"])
def test_other_depends_on_conditions_do_not_make_a_service_a_job(condition: str) -> None:
    """What must only have started goes on running."""
    spec = migrate_of(loaded(compose=text_of(condition=condition)))
    assert spec.mode == ServiceMode()


def test_an_override_file_awaiting_completion_turns_the_service_into_a_job() -> None:
    """Also one of a second file may wait for it."""
    first = text_of(condition="service_started")
    second = f"services: {{web: {{depends_on: {{migrate: {{condition: {COMPLETED}}}}}}}}}"
    assert migrate_of(loaded(compose=first, override=second)).mode.kind is JOB


@pytest.mark.parametrize(
    ("keys", "kind", "place"),
    [
        ("restart: always", JOB, "5:14 services.migrate.restart"),
        ("restart: unless-stopped", JOB, "5:14 services.migrate.restart"),
        (
            "deploy: {restart_policy: {condition: any}}",
            JOB,
            "5:42 services.migrate.deploy.restart_policy.condition",
        ),
        ("deploy: {mode: replicated, restart_policy: {delay: 5s}}", JOB, ""),
        ("deploy: {mode: global, restart_policy: {delay: 5s}}", ServiceModeKind.GLOBAL_JOB, ""),
    ],
    ids=["always", "unless-stopped", "any", "replicated", "global"],
)
def test_restart_always_on_a_job_is_ignored_and_becomes_on_failure(
    keys: str, kind: ServiceModeKind, place: str, check_text
) -> None:
    """A run that succeeds is the last one, and the file's word for services is passed over."""
    result = loaded(compose=text_of(keys))
    spec = migrate_of(result)
    assert (spec.mode.kind, spec.task.restart) == (kind, ON_FAILURE)
    assert places_of(result.ignored) == ([f"/p/compose.yaml:{place}"] if place else [])
    if place:
        check_text(result.ignored)
