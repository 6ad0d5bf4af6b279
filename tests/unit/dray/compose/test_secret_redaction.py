"""No problem or warning shows the value of an env file or a secret."""

from __future__ import annotations

import pytest

from dray.compose import Loaded, LoadRequest, load
from tests.support.compose_cases.files import MemoryFiles


def messages(service: str, files: dict[str, str], rest: str = "", **environment: str) -> str:
    """Return everything that loading a project of one service prints."""
    text = f"services:\n  web:\n    image: x\n    {service}\n{rest}"
    request = LoadRequest(("/shop/compose.yaml",), environment=tuple(environment.items()))
    result = load(request, MemoryFiles({"compose.yaml": text, **files}))
    if isinstance(result, Loaded):
        return "\n".join(map(str, (*result.warnings, *result.refusals, *result.ignored)))
    return "\n".join(map(str, result.problems))


@pytest.mark.parametrize("name", [".env", "app.env"])
def test_an_unset_variable_in_a_password_warns_without_showing_the_password(name: str) -> None:
    """With its line and key; what follows the dollar sign is a part of the password."""
    env = "A='x$y'\nDB_PW=pa$sword\nURL=${HOST}/a\nB=${C:-d}\n"
    first, second = messages(f"env_file: {name}", {name: env}).splitlines()
    assert first.startswith(f"/shop/{name}:2:1: DB_PW: ")
    assert "is not set" in first
    assert "sword" not in first
    assert second.startswith(f"/shop/{name}:3:1: URL: the variable HOST is not set")


@pytest.mark.parametrize(
    "line",
    ['PW="hunter2', "PW=hunter2${", "PW hunter2", "P-W!=hunter2", "hunter2+/A", "A={{hunter2"],
)
@pytest.mark.parametrize("form", ["app.env", "[{path: app.env, format: raw}]"])
def test_errors_about_a_malformed_env_file_omit_its_values(line: str, form: str) -> None:
    """The raw format takes most of these lines."""
    text = messages(f"env_file: {form}\n    deploy: {{}}", {"app.env": f"{line}\n"})
    assert "hunter2" not in text
    assert text or "raw" in form or "{{" in line


@pytest.mark.parametrize(
    ("service", "value"),
    [
        ("command: mysql -p${PW}", "hunter2(x"),
        ("command: mysql -p${PW}", 'hunter2"\\x'),
        ("command: mysql -p${PW}", "hunter2(" + "x" * 99),
        ("ports: ['${PW}']", "80:hunter2"),
        ("scale: ${PW}", "hunter2"),
        ("restart: ${PW}", "hunter2"),
        ("mem_limit: ${PW}", "hunter2"),
        ("user: ${A:?$PW}", "hunter2"),
    ],
)
def test_errors_show_the_variable_name_instead_of_its_secret_value(
    service: str, value: str
) -> None:
    """From `.env`, or from the environment if it is named like a secret."""
    for text in (messages(service, {".env": f"PW='{value}'"}), messages(service, {}, PW=value)):
        assert "${PW}" in text
        assert "hunter2" not in text


def test_a_secret_template_error_names_the_line_but_not_the_content() -> None:
    """Its line is named."""
    rest = "secrets: {pw: {file: pw, template_driver: golang}}"
    text = messages("secrets: [pw]", {"pw": "a\n{{hunter2"}, rest)
    assert "line 2" in text
    assert "hunter2" not in text


@pytest.mark.parametrize(
    "service",
    [
        "environment: {DB_PASSWORD: 'hunter2${x'}",
        "environment: ['DB_PASSWORD=hunter2${x']",
        "command: redis-server --requirepass hunter2'x",
        "user: 'https://ann:hunter2@host/${x'",
    ],
)
def test_errors_hide_a_password_that_is_written_in_the_compose_file(service: str) -> None:
    """A generated password with a dollar sign or a quote causes such errors."""
    text = messages(service, {})
    assert "(hidden)" in text
    assert "hunter2" not in text
