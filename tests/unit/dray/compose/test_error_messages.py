"""Every kind of error is reported with its position and a suggestion."""

from __future__ import annotations

import pytest

from dray.compose import PROBLEMS_MAX, LoadRequest, Problem, Rejected, load
from tests.support.compose_cases.files import FOLDER, MemoryFiles, places_of, problems_of
from tests.support.compose_cases.mistakes import MISTAKES

_KINDS_MIN = 120


@pytest.mark.parametrize("case", MISTAKES.values(), ids=MISTAKES)
def test_each_error_has_its_position_message_and_hint(case: tuple[str, ...], check_text) -> None:
    """The whole message is known: file, line, column, path, cause and hint."""
    text, *places = case
    found = problems_of({"compose.yaml": text, "bad.env": "A=1\nB?=2\n"})
    assert places_of(found) == places
    check_text(found)


def test_the_error_table_has_a_minimum_number_of_cases() -> None:
    """The table holds many kinds."""
    assert len(MISTAKES) >= _KINDS_MIN


def test_all_problems_are_reported_in_file_order() -> None:
    """Loading does not stop at the first problem of a stage, and tells them by place."""
    found = problems_of("services:\n  a: {imag: x}\n  b: {image: 5}\n  c: {image: x, prots: []}\n")
    assert [each.path for each in found] == [
        "services.a.imag",
        "services.b.image",
        "services.c.prots",
    ]


def test_the_number_of_reported_problems_is_limited(check_text) -> None:
    """A file that is wrong everywhere gives a list that a person can read."""
    text = "services:\n" + "".join(f"  s{index}: {{imag: x}}\n" for index in range(1000))
    found = problems_of(text)
    assert len(found) == PROBLEMS_MAX + 1
    check_text(found[-1])


def _errors_of_service(setting: str) -> tuple[Problem, ...]:
    """Return the errors that stop `dray up` for a service with this one setting."""
    files = MemoryFiles({"compose.yaml": f"services:\n  web:\n    image: x\n    {setting}\n"})
    result = load(LoadRequest((f"{FOLDER}/compose.yaml",)), files)
    return result.problems if isinstance(result, Rejected) else result.refusals


@pytest.mark.parametrize(
    ("setting", "path"),
    [
        ('mem_limit: "-DIGITS"', "mem_limit"),
        ('stop_signal: "DIGITS"', "stop_signal"),
        ('logging: {driver: local, options: {max-file: "DIGITS"}}', "logging.options.max-file"),
        (
            'deploy: {labels: {swarm.cronjob.enable: "true", swarm.cronjob.schedule: "@daily", '
            'swarm.cronjob.replicas: "DIGITS"}}',
            "deploy.labels.swarm.cronjob.replicas",
        ),
    ],
    ids=["size", "signal", "log files", "cronjob replicas"],
)
def test_a_5000_digit_number_is_an_error_with_its_path(setting: str, path: str) -> None:
    """A number with more digits than `int` converts is an error with a path, not a crash."""
    errors = _errors_of_service(setting.replace("DIGITS", "1" * 5000))
    assert [error.path for error in errors] == [f"services.web.{path}"]


def test_the_maximum_replica_count_suggested_by_the_hint_is_accepted() -> None:
    """The highest replica count that the hint suggests is accepted."""
    (error,) = _errors_of_service("deploy: {replicas: 3000000}")
    highest = error.hint.split()[-1]
    assert _errors_of_service(f"deploy: {{replicas: {highest}}}") == ()
