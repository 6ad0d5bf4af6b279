"""Variables are replaced where and how the specification says, and nowhere else."""

from __future__ import annotations

import pytest

from dray.compose.parse.interpolate import InterpolationError, parse_boolean, substitute_variables
from tests.support.compose_cases.files import (
    canonical_of,
    config_of,
    places_of,
    problems_of,
    service_of,
)

_VARIABLES = {"SET": "value", "EMPTY": "", "OTHER": "o", "NAME_1": "n"}


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        ("", ""),
        ("plain", "plain"),
        ("$SET", "value"),
        ("${SET}", "value"),
        ("a${SET}b$OTHER.", "avaluebo."),
        ("$NAME_1x", ""),
        ("${NAME_1}x", "nx"),
        ("$UNSET-${UNSET}", "-"),
        ("$$", "$"),
        ("$$SET", "$SET"),
        ("$$$SET", "$value"),
        ("$${SET}", "${SET}"),
        ("$", "$"),
        ("a$ b", "a$ b"),
        ("$1", "$1"),
        ("costs 5$", "costs 5$"),
        ("${UNSET:-d}", "d"),
        ("${EMPTY:-d}", "d"),
        ("${SET:-d}", "value"),
        ("${UNSET-d}", "d"),
        ("${EMPTY-d}", ""),
        ("${SET-d}", "value"),
        ("${UNSET:-}", ""),
        ("${UNSET:+r}", ""),
        ("${EMPTY:+r}", ""),
        ("${SET:+r}", "r"),
        ("${UNSET+r}", ""),
        ("${EMPTY+r}", "r"),
        ("${SET+r}", "r"),
        ("${SET:?e}", "value"),
        ("${SET?e}", "value"),
        ("${EMPTY?e}", ""),
        ("${UNSET:-${SET}}", "value"),
        ("${UNSET:-${EMPTY:-${OTHER}}}", "o"),
        ("${UNSET:-a${SET}b}c", "avaluebc"),
        ("${SET:+${OTHER}}", "o"),
        ("${UNSET:-$SET}", "value"),
        ("${UNSET:-{}}", "{}"),
        ('${UNSET:-{"a": {"b": 1}}}', '{"a": {"b": 1}}'),
        ("${UNSET:-a:-b}", "a:-b"),
        ("${UNSET:-http://h:80/?q}", "http://h:80/?q"),
        ("${UNSET-a-b}", "a-b"),
        ("${UNSET:-x} ${SET:-y}", "x value"),
        ("${UNSET:-$$}", "$"),
        ("one\n${SET}\nthree", "one\nvalue\nthree"),
    ],
    ids=str,
)
def test_every_substitution_operator_gives_the_expected_text(template: str, expected: str) -> None:
    """Every operator, nested and escaped, gives what it must."""
    assert substitute_variables(template, _VARIABLES.get) == expected


@pytest.mark.parametrize(
    "template",
    [
        "${",
        "${}",
        "${SET",
        "${1}",
        "${SET }",
        "${SET!x}",
        "${UNSET:-d\n}",
        "${UNSET?}",
        "${EMPTY:?}",
        "${UNSET:?say ${SET}}",
        "${A:-" * 40 + "}" * 40,
    ],
    ids=lambda text: text[:30],
)
def test_a_malformed_substitution_raises_an_error(template: str, check_text) -> None:
    """What cannot be replaced says why."""
    with pytest.raises(InterpolationError) as caught:
        substitute_variables(template, _VARIABLES.get)
    check_text(caught.value.message)


def test_interpolated_length_is_bounded() -> None:
    """Values that repeat one another do not grow without end."""
    with pytest.raises(InterpolationError, match="becomes longer"):
        substitute_variables("$A" * 100, {"A": "x" * 100_000}.get)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("true", True),
        ("Yes", True),
        ("on", True),
        ("y", True),
        ("FALSE", False),
        ("no", False),
        ("off", False),
        ("n", False),
        ("1", None),
        ("", None),
    ],
)
def test_yaml_1_1_words_parse_as_booleans(text: str, expected: bool | None) -> None:
    """Where Compose expects a boolean it takes YAML 1.1's words too."""
    assert parse_boolean(text) is expected


def test_values_are_cast_after_interpolation() -> None:
    """Values get their type after variables were replaced."""
    text = """
services:
  web:
    image: x
    init: ${FLAG}
    cpus: ${CPUS}
    scale: $COUNT
    healthcheck: {test: a, retries: '${COUNT}'}
    ports: [{target: $PORT, published: $PORT}]
    ulimits: {nofile: '${PORT}', nproc: {soft: '1', hard: $PORT}}
    mem_limit: ${MEMORY:-1}g
"""
    variables = {"FLAG": "yes", "CPUS": "0.5", "COUNT": "3", "PORT": "80"}
    web = service_of(text, environment=variables)
    assert (web["init"], web["cpus"], web["scale"]) == (True, 0.5, 3)
    assert web["healthcheck"]["retries"] == 3
    assert web["ports"][0]["target"] == 80
    assert web["ports"][0]["published"] == "80"
    assert web["ulimits"] == {"nofile": 80, "nproc": {"soft": 1, "hard": 80}}
    assert web["mem_limit"] == "1073741824"


def test_keys_are_not_interpolated() -> None:
    """Only values are replaced."""
    text = "services:\n  web: {image: x, labels: {$SET: $SET}}\n"
    assert service_of(text, environment=_VARIABLES)["labels"] == {"$SET": "value"}


def test_values_stay_literal_without_interpolation() -> None:
    """Without interpolation values stay as they are written, also where a type is expected."""
    text = "services:\n  web: {image: 'x:$TAG', cpus: $CPUS, ports: ['$PORT:80'], mem_limit: $M}\n"
    web = service_of(text, interpolate=False)
    assert (web["image"], web["cpus"], web["mem_limit"]) == ("x:$TAG", "$CPUS", "$M")
    assert web["ports"] == ["$PORT:80"]


def test_unset_variables_are_warnings(check_text) -> None:
    """A variable without a value or default is told with its place; one with a default is not."""
    text = "services:\n  web:\n    image: x:$TAG\n    hostname: ${HOST:-h}\n"
    warnings = canonical_of(text).warnings
    assert places_of(warnings) == ["/shop/compose.yaml:3:12 TAG"]
    check_text(warnings)


def test_interpolation_prefers_the_environment_and_named_env_files_to_dot_env(check_text) -> None:
    """The environment wins over .env; named env files stand in for .env; the name is a variable."""
    text = "services: {web: {image: '$A-$B-$COMPOSE_PROJECT_NAME'}}\n"
    files = {"compose.yaml": text, ".env": "A=dot\nB=dot\n", "one": "A=1\n", "two": "B=2$A\n"}
    assert service_of(files, environment={"A": "env"})["image"] == "env-dot-shop"
    named = ("/shop/one", "/shop/two")
    assert service_of(files, env_files=named)["image"] == "1-21-shop"
    assert service_of(files, env_files=())["image"] == "--shop"
    check_text(problems_of(files, env_files=("/shop/three",)))


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("name: one\n", {}, "one"),
        ("name: One Two_3\n", {}, "onetwo_3"),
        ("name: $N\n", {}, "env"),
        ("", {}, "shop"),
        ("", {"project_directory": "/a/My Dir"}, "mydir"),
        ("name: one\n", {"project_name": "two"}, "two"),
    ],
    ids=str,
)
def test_the_project_name_comes_from_flag_then_file_then_directory(
    text: str, options: dict[str, str], expected: str
) -> None:
    """The flag wins over the file's name, and that over the folder's; the result is proper."""
    text += "services: {web: {image: x}}\n"
    assert config_of(text, environment={"N": "env"}, **options)["name"] == expected


def test_an_invalid_project_name_is_refused(check_text) -> None:
    """A name that was asked for is not changed in silence."""
    text = "services: {web: {image: x}}\n"
    check_text(problems_of(text, project_name="My Shop"))
    check_text(problems_of("name: '!'\n" + text))
