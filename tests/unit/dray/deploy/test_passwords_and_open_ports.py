"""A deployment prints no password, and warns when it opens a database to everybody."""

from __future__ import annotations

import io
from dataclasses import replace

import pytest

from dray.cli.views.changes import DiffView
from dray.deploy.images import docker_client
from dray.deploy.images.build_command import BuildCommand
from dray.errors import FailedPrecondition
from dray.scheduler.features.projects.pipeline.core.notes import hide_values
from dray.scheduler.features.risks.core.open_ports import list_open_databases
from dray.scheduler.state.core.changes import service_changes
from dray.views import ServiceChange
from dray.views.text import change_lines, format_difference
from tests.unit.dray.compose.loading import load_project


def load_service(keys: str):
    """Return a project whose only service has these keys."""
    return load_project(f"services: {{web: {{{keys}}}}}")


@pytest.mark.parametrize(
    "keys",
    [
        "environment: {PAYMENTS_SK: VALUE}",
        f"environment: {{URL: 'postgres://{'user' * 10}:{'abcd' * 10}VALUE@db/{'name' * 10}'}}",
        "command: [serve, --with-some-long-option, --password, 'a rather long phrase and VALUE']",
        "labels: {app.api-key: VALUE}",
        "deploy: {labels: {app.token: VALUE}}",
        "healthcheck: {test: 'mysqladmin ping -pVALUE'}",
        "logging: {driver: splunk, options: {splunk-token: VALUE}}",
        "post_start: [{command: [setup], environment: {DB_PASSWORD: VALUE}}]",
    ],
)  # fmt: skip
def test_diffs_hide_passwords_unless_show_values_is_set(keys: str) -> None:
    """Also where truncation has cut off the name or the scheme."""
    old, new = (load_service(f"image: web, {keys}".replace("VALUE", f"{n}hunter")) for n in "12")
    kind, changes = service_changes(old, new)["web"]
    change, view = ServiceChange("web", kind, changes=changes), DiffView(1, 2, changes)
    for text in (
        change_lines("a", [change]),
        change_lines("a", [hide_values(change)]),
        view.table(),
    ):
        assert "hunter" not in str(text)
        assert "(hidden)" in str(text)
    asked = change_lines("a", [change], show_values=True), replace(view, show_values=True).table()
    assert all("2hunter" in str(text) for text in (*asked, view.to_json()))


def test_a_difference_that_is_all_hidden_says_that_the_value_changed():
    """Two identical sides would read as no change."""
    old, new = (load_service(f"image: web, environment: {{MODE: {mode}}}") for mode in "ab")
    _, (change,) = service_changes(old, new)["web"]
    assert format_difference(change) == "environment.MODE: (hidden) → (changed)"


@pytest.mark.parametrize(
    "keys",
    [
        "healthcheck: {test: 'ping hunter'}",
        "logging: {driver: splunk, options: {a: hunter}}",
        "pre_stop: [{command: [save, hunter]}]",
        "x-dray: {autoscale: {min: 1, max: 2, queue: {command: count hunter, target: 1}}}",
    ],
)
def test_diffs_hide_the_values_of_a_section_that_is_added_or_removed(keys: str) -> None:
    """It is one change, with the whole section as its text."""
    pair = load_service("image: web"), load_service(f"image: web, {keys}")
    for old, new in (pair, pair[::-1]):
        _, changes = service_changes(old, new)["web"]
        assert "hunter" in str(changes)
        assert "hunter" not in str(list(map(format_difference, changes)))


def test_show_values_prints_all_that_differs_in_a_value():
    """Only what both values share is shortened."""
    long, shared = " ".join(f"word{number}" for number in range(400)), "same " * 40
    versions = [
        {"REMOVED": f"d {long}", "EDITED": f"{shared}e {long} f {shared}", "SPACED": "x  y"},
        {"ADDED": f"a {long}", "EDITED": f"{shared}b {long} c {shared}", "SPACED": "x y"},
    ]
    old, new = (load_service(f"image: web, environment: {values}") for values in versions)
    _, changes = service_changes(old, new)["web"]
    out = "\n".join(format_difference(change, show_values=True) for change in changes)
    for text in (f"a {long}", f"b {long} c", f"d {long}", f"e {long} f", '"x  y" → "x y"'):
        assert text in out
    assert shared not in out


def test_build_output_hides_secret_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whether the file or the environment has the value."""
    monkeypatch.setattr(docker_client, "has_docker_command", lambda: True)
    arguments = ("NPM_TOKEN=hunter", "DB_PASSWORD", "VERSION=1.2.3")
    words = [word for argument in arguments for word in ("--build-arg", argument)]
    script = "read step; echo $step hunter $DB_PASSWORD 1.2.3; exit 1"
    command, err = (
        BuildCommand("web", "web", ("/bin/sh", "-c", script, *words), "RUN"),
        io.StringIO(),
    )
    with pytest.raises(FailedPrecondition, match=r"status 1:\nRUN \(hidden\) \(hidden\) 1.2.3"):
        docker_client.build_image(command, err, {"DB_PASSWORD": "hunter2"})
    assert "hunter" not in err.getvalue()


def test_build_output_in_a_pipe_has_no_colours(monkeypatch: pytest.MonkeyPatch) -> None:
    """Docker's classic builder sends them wherever its output goes."""
    monkeypatch.setattr(docker_client, "has_docker_command", lambda: True)
    words, err = ("/bin/sh", "-c", r"printf '\033[91mwarning\n\033[0m'"), io.StringIO()
    docker_client.build_image(BuildCommand("web", "web", words, ""), err, {})
    assert err.getvalue() == "building web for web\nwarning\n"


@pytest.mark.parametrize(
    ("keys", "count"),
    [
        ("image: postgres, ports: ['5432:5432']", 1),
        ("image: own, ports: ['[::]:13306:3306']", 1),
        ("image: redis, command: --port 7000, ports: ['7000']", 1),
        ("image: postgres, ports: ['127.0.0.1:5432:5432']", 0),
        ("image: nginx, ports: ['80:80']", 0),
    ],
)
def test_a_newly_published_database_gets_a_warning(keys: str, count: int) -> None:
    """Also when a deployed service gains the port, but not at every deployment."""
    project = load_service(keys)
    for deployed in (None, load_service("image: postgres"), project):
        notices = list_open_databases(deployed, project)
        assert [notice.is_deployed for notice in notices] == [deployed is project] * count
