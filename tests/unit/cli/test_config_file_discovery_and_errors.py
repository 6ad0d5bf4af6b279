"""`dray config` finds the Compose file and reports all of its errors."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from dray.cli.app import main
from dray.cli.base.arguments import add_compose_flags, select_files
from dray.cli.base.exit_status import ExitCode
from dray.compose import Loaded, LoadRequest, load
from dray.deploy.files import build_load_request
from dray.errors import UsageError
from tests.support.compose_cases.files import MemoryFiles

Capture = pytest.CaptureFixture[str]

_GOOD = "name: shop\nservices:\n  web:\n    image: nginx\n    deploy: {replicas: 3}\n"
_BAD = "name: shop\nservices:\n  web:\n    image: nginx\n    colour: red\n    shape: round\n"


def _request(
    *arguments: str,
    files: tuple[str, ...] = (),
    env: str = "",
    folder: str = "/a/b",
    **environment: str,
) -> LoadRequest:
    parser = argparse.ArgumentParser()
    add_compose_flags(parser)
    there = dict.fromkeys(files, "")
    if env:
        there[f"{folder}/.env"] = env
    return build_load_request(
        select_files(parser.parse_args(list(arguments))), environment, folder, MemoryFiles(there)
    )


@pytest.mark.parametrize(
    ("files", "found"),
    [
        (("/a/b/compose.yaml",), ("/a/b/compose.yaml",)),
        (("/a/compose.yml",), ("/a/compose.yml",)),
        (("/docker-compose.yaml",), ("/docker-compose.yaml",)),
        (("/a/b/compose.yaml", "/a/b/docker-compose.yml"), ("/a/b/compose.yaml",)),
        (("/a/compose.yaml", "/a/b/docker-compose.yml"), ("/a/b/docker-compose.yml",)),
        (
            ("/a/b/compose.yaml", "/a/b/compose.override.yaml"),
            ("/a/b/compose.yaml", "/a/b/compose.override.yaml"),
        ),
        (
            ("/a/b/compose.yaml", "/a/b/compose.override.yaml", "/a/b/compose.override.yml"),
            ("/a/b/compose.yaml", "/a/b/compose.override.yml"),
        ),
    ],
    ids=str,
)
def test_the_nearest_default_compose_file_and_its_override_are_found(
    files: tuple[str, ...], found: tuple[str, ...]
) -> None:
    """The nearest folder with a file of a usual name is meant, with its override file."""
    assert _request(files=files).files == found


def test_finding_no_compose_file_is_a_usage_error_that_suggests_dash_f() -> None:
    """Where nothing is found, the folder and the flag are named."""
    with pytest.raises(UsageError, match=r"no compose\.yaml in /a/b or above it") as caught:
        _request()
    assert "-f" in caught.value.hint


def test_file_flags_override_the_variable_and_default_files() -> None:
    """Flags win over the variable, and it over what lies about; relative paths are completed."""
    lying = ("/a/b/compose.yaml",)
    variable = {"COMPOSE_FILE": "x.yaml:/y.yaml"}
    assert _request(files=lying, **variable).files == ("/a/b/x.yaml", "/y.yaml")
    named = _request("-f", "../z.yaml", "-f", "/w.yaml", files=lying, **variable)
    assert named.files == ("/a/z.yaml", "/w.yaml")
    other = _request(COMPOSE_FILE="x;y", COMPOSE_PATH_SEPARATOR=";")
    assert other.files == ("/a/b/x", "/a/b/y")


def test_compose_file_in_dot_env_selects_the_files_unless_dash_f_is_given() -> None:
    """What `.env` says of Compose counts like the environment, which wins."""
    env = "COMPOSE_FILE=one.yaml:two.yaml\nTAG=1\n"
    found = _request(env=env, files=("/a/b/compose.yaml",), TAG="2")
    assert found.files == ("/a/b/one.yaml", "/a/b/two.yaml")
    assert dict(found.environment)["TAG"] == "2"
    assert _request("-f", "x.yaml", env=env).files == ("/a/b/x.yaml",)
    with pytest.raises(UsageError, match=r"/a/b/\.env:1: "):
        _request(env="A B=1")


def test_compose_env_files_selects_the_env_files_unless_the_flag_is_given() -> None:
    """As for `docker compose`; the flag wins."""
    files = ("/a/b/compose.yaml",)
    variable = {"COMPOSE_ENV_FILES": ".env, prod.env"}
    assert _request(files=files, **variable).env_files == ("/a/b/.env", "/a/b/prod.env")
    named = _request("--env-file", "x.env", files=files, **variable)
    assert named.env_files == ("/a/b/x.env",)
    assert _request(files=files).env_files is None


def test_default_files_are_searched_in_the_project_directory() -> None:
    """Without `-f` the usual names are looked for there."""
    files = ("/a/b/compose.yaml", "/a/b/sub/compose.yaml")
    request = _request("--project-directory", "sub", files=files)
    assert (request.files, request.project_directory) == (("/a/b/sub/compose.yaml",), "/a/b/sub")


def test_a_compose_file_is_read_from_standard_input() -> None:
    """Relative paths in it start where the command runs."""
    request = _request("-f", "-")
    assert (request.files, request.project_directory) == (("/dev/stdin",), "/a/b")
    command = [sys.executable, "-m", "dray.cli", "config", "-f", "-", "--services"]
    shown = subprocess.run(command, input=_GOOD, capture_output=True, text=True, check=True)
    assert shown.stdout == "web\n"


def test_naming_a_service_activates_its_profile() -> None:
    """As with `docker compose up SERVICE`."""
    text = "name: a\nservices: {web: {image: x}, debug: {image: x, profiles: [debug, more]}}"
    files = MemoryFiles({"/a/c.yaml": text.encode()})
    for services, found in (((), ["web"]), (("debug",), ["debug", "web"]), (("no",), ["web"])):
        loaded = load(LoadRequest(("/a/c.yaml",), services=services), files)
        assert isinstance(loaded, Loaded)
        assert [service.name for service in loaded.project.services] == found


def test_project_options_come_from_flags_or_compose_variables() -> None:
    """Names, folders, profiles and env files come from flags, or from Compose's variables."""
    request = _request(
        *("-f", "c", "-p", "shop", "--project-directory", "d", "--profile", "x"),
        *("--profile", "y", "--env-file", "e", "--allow-ignored"),
        COMPOSE_PROJECT_NAME="other",
        COMPOSE_PROFILES="z",
    )
    assert request == LoadRequest(
        ("/a/b/c",),
        project_name="shop",
        project_directory="/a/b/d",
        profiles=("x", "y"),
        environment=(("COMPOSE_PROFILES", "z"), ("COMPOSE_PROJECT_NAME", "other")),
        env_files=("/a/b/e",),
        allow_ignored=True,
    )
    request = _request("-f", "c", COMPOSE_PROJECT_NAME="other", COMPOSE_PROFILES="z, w")
    assert (request.project_name, request.profiles) == ("other", ("z", "w"))
    assert (request.project_directory, request.env_files) == (None, None)


def test_a_valid_file_is_printed_in_the_requested_format(capsys: Capture, tmp_path: Path) -> None:
    """The project is printed as YAML, as JSON, as names, or not at all."""
    path = tmp_path / "compose.yaml"
    path.write_text(_GOOD)
    base = ["config", "-f", str(path)]
    assert main(base, {}) == ExitCode.CONVERGED
    shown = yaml.safe_load(capsys.readouterr().out)
    assert shown["name"] == "shop"
    assert shown["services"]["web"]["image"] == "nginx"
    assert main([*base, "--format", "json"], {}) == 0
    as_json = json.loads(capsys.readouterr().out)
    assert as_json["services"]["web"].pop("command") is None
    assert as_json["services"]["web"].pop("entrypoint") is None
    assert as_json["services"]["web"]["deploy"].pop("resources") == {}
    assert as_json["services"]["web"]["deploy"].pop("placement") == {}
    assert as_json["networks"]["default"].pop("ipam") == {}
    assert as_json == shown
    assert main([*base, "--services"], {}) == 0
    assert capsys.readouterr().out == "web\n"
    assert main([*base, "--quiet", "-p", "other"], {}) == 0
    assert capsys.readouterr().out == ""


def test_every_error_is_reported_with_its_position(capsys: Capture, tmp_path: Path) -> None:
    """Each problem is a line on standard error with file, line and column; the status is 1."""
    path = tmp_path / "compose.yaml"
    path.write_text(_BAD)
    assert main(["config", "-f", str(path)], {}) == ExitCode.REFUSED
    captured = capsys.readouterr()
    assert captured.out == ""
    lines = captured.err.splitlines()
    assert len(lines) == 2
    assert lines[0].startswith(f"dray: {path}:5:")
    assert lines[1].startswith(f"dray: {path}:6:")


def test_a_missing_file_is_refused(capsys: Capture, tmp_path: Path) -> None:
    """A file that was named and is not there is named."""
    assert main(["config", "-f", str(tmp_path / "none.yaml")], {}) == ExitCode.REFUSED
    assert f"there is no file {tmp_path / 'none.yaml'}" in capsys.readouterr().err


def test_config_quiet_fails_on_an_unsupported_key_like_up_but_plain_config_does_not(
    tmp_path: Path, capsys: Capture
) -> None:
    """Without it such a file is shown all the same."""
    file = tmp_path / "compose.yaml"
    file.write_text(_GOOD + "    credential_spec: {config: mine}\nconfigs: {mine: {content: a}}\n")
    assert main(["config", "-f", str(file)], {}) == ExitCode.CONVERGED
    capsys.readouterr()
    assert main(["config", "-q", "-f", str(file)], {}) == ExitCode.REFUSED
    shown = capsys.readouterr()
    assert shown.out == ""
    assert "refused: " in shown.err
    assert "credential_spec" in shown.err
    assert main(["up", "--dry-run", "-f", str(file)], {}) == ExitCode.REFUSED


def test_an_ignored_key_is_printed_by_check_but_not_by_quiet_with_allow_ignored(
    tmp_path: Path, capsys: Capture
) -> None:
    """A key without effect is for `--check`."""
    file = tmp_path / "compose.yaml"
    file.write_text(_GOOD + "    cpu_count: 2\n")
    assert main(["config", "--check", "-f", str(file)], {}) == ExitCode.CONVERGED
    assert "ignored: " in capsys.readouterr().err
    assert main(["config", "-q", "--allow-ignored", "-f", str(file)], {}) == ExitCode.CONVERGED
    assert capsys.readouterr() == ("", "")


def test_the_first_file_beside_standard_input_gives_the_project_directory():
    """Its position does not matter."""
    assert _request("-f", "-", "-f", "deploy/app.yaml").project_directory == "/a/b/deploy"
    assert _request("-f", "deploy/app.yaml", "-f", "-").project_directory is None


def test_a_variable_disables_only_the_default_env_file():
    """`.env` then chooses no Compose file either."""
    disabled = {"COMPOSE_DISABLE_ENV_FILE": "1", "files": ("/a/b/compose.yaml",)}
    request = _request(env="COMPOSE_FILE=other.yaml", **disabled)
    assert (request.files, request.env_files) == (("/a/b/compose.yaml",), ())
    assert _request("--env-file", "x.env", **disabled).env_files == ("/a/b/x.env",)


@pytest.mark.parametrize(
    ("entered", "flags", "name"),
    [
        ("current", [], "current"),
        ("current/src", [], "current"),
        ("current/src", ["-f", "../compose.yaml"], "current"),
        ("current", ["-f", "{root}/release-7/compose.yaml"], "release-7"),
        ("release-7", [], "release-7"),
    ],
)
def test_a_link_through_which_the_directory_was_entered_names_the_project(
    tmp_path, monkeypatch, capsys, entered, flags, name
):
    """Otherwise each release behind `current` would be a new project, with empty volumes."""
    (tmp_path / "release-7/src").mkdir(parents=True)
    (tmp_path / "release-7/compose.yaml").write_text("services: {web: {image: x}}")
    (tmp_path / "current").symlink_to("release-7")
    monkeypatch.chdir(tmp_path / entered)
    flags = [flag.format(root=tmp_path) for flag in flags]
    main(["config", *flags], {"PWD": str(tmp_path / entered)})
    assert yaml.safe_load(capsys.readouterr().out)["name"] == name
