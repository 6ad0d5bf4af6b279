"""The output options of `dray config`: lists, hashes, formats and checks."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from dray.cli.app import main
from dray.cli.base.exit_status import ExitCode

Capture = pytest.CaptureFixture[str]

_TEXT = """
name: shop
services:
  web:
    image: nginx:$TAG
    volumes: ["data:/data"]
    x-note: kept
  api:
    build: .
    external_links: [db]
volumes:
  data:
"""


@pytest.fixture
def path(tmp_path: Path) -> str:
    """Return the path of a Compose file."""
    file = tmp_path / "compose.yaml"
    file.write_text(_TEXT)
    return str(file)


def test_list_flags_print_one_name_per_line(path: str, capsys: Capture) -> None:
    """Services, images and volumes are printed one on a line."""
    base = ["config", "-f", path]
    environment = {"TAG": "1"}
    for flag, lines in (
        ("--services", ["api", "web"]),
        ("--images", ["shop-api", "nginx:1"]),
        ("--volumes", ["data"]),
    ):
        assert main([*base, flag], environment) == ExitCode.CONVERGED
        assert capsys.readouterr().out.splitlines() == lines


def test_a_service_hash_changes_only_with_its_definition(path: str, capsys: Capture) -> None:
    """A service's digest changes with what it is, and only then."""
    base = ["config", "-f", path, "--hash"]

    def digests(wanted: str, tag: str) -> dict[str, str]:
        assert main([*base, wanted], {"TAG": tag}) == ExitCode.CONVERGED
        return dict(line.split() for line in capsys.readouterr().out.splitlines())

    first, second = digests("*", "1"), digests("*", "2")
    assert first.keys() == {"api", "web"}
    assert first["api"] == second["api"]
    assert first["web"] != second["web"]
    assert digests("web", "1") == {"web": first["web"]}
    assert main([*base, "none"], {}) == ExitCode.USAGE
    assert "there is no service 'none'" in capsys.readouterr().err


def test_no_interpolate_prints_variables_as_written(path: str, capsys: Capture) -> None:
    """Variables are shown as they are written, and none is missed."""
    assert main(["config", "-f", path, "--no-interpolate"], {}) == ExitCode.CONVERGED
    shown = capsys.readouterr()
    assert yaml.safe_load(shown.out)["services"]["web"]["image"] == "nginx:$TAG"
    assert shown.err == ""


def test_json_has_the_compose_shape_and_yaml_keeps_extensions(path: str, capsys: Capture) -> None:
    """JSON has the official shape; YAML keeps extensions. An unset variable is a warning."""
    assert main(["config", "-f", path, "--format", "json"], {}) == ExitCode.CONVERGED
    shown = capsys.readouterr()
    web = json.loads(shown.out)["services"]["web"]
    assert web["image"] == "nginx:"
    assert web["command"] is None
    assert "x-note" not in web
    assert "compose.yaml:5:12: TAG: is not set" in shown.err
    assert main(["config", "-f", path], {}) == ExitCode.CONVERGED
    assert yaml.safe_load(capsys.readouterr().out)["services"]["web"]["x-note"] == "kept"


def test_check_reports_every_unsupported_setting(path: str, capsys: Capture) -> None:
    """`--check` prints every refusal and the status says so; showing does not mind them."""
    assert main(["config", "-f", path, "--check"], {"TAG": "1"}) == ExitCode.REFUSED
    shown = capsys.readouterr()
    assert shown.out == ""
    assert "refused: " in shown.err
    assert "services.api.external_links" in shown.err
    assert main(["config", "-f", path], {"TAG": "1"}) == ExitCode.CONVERGED
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("flags", [[], ["--check"]], ids=["shown", "checked"])
def test_key_size_reference_and_restart_errors_are_reported_together_by_line(
    flags: list[str], tmp_path: Path, capsys: Capture
) -> None:
    """A key, a size, a reference and a restart policy are refused in one go, by place.

    `--check` adds what could not be carried out in the mended file.
    """
    file = tmp_path / "compose.yaml"
    file.write_text(
        "name: shop\nservices:\n  web:\n    image: nginx\n    colour: red\n    mem_limit: 12x\n"
        "    networks: [back]\n    restart: sometimes\n    external_links: [db]\n"
    )
    assert main(["config", "-f", str(file), *flags], {}) == ExitCode.REFUSED
    told = capsys.readouterr().err.splitlines()
    places = [line.partition(f"{file}:")[2].split(":")[0] for line in told]
    assert places == ["5", "6", "7", "8", *(["9"] if flags else [])]


def test_files_are_merged_in_the_given_order(path: str, tmp_path: Path, capsys: Capture) -> None:
    """Files are merged in the order they are named."""
    other = tmp_path / "other.yaml"
    other.write_text("services: {web: {image: mine}}\n")
    assert main(["config", "-f", path, "-f", str(other), "--images"], {}) == ExitCode.CONVERGED
    assert capsys.readouterr().out.splitlines() == ["shop-api", "mine"]


def test_printed_config_loads_back_unchanged(tmp_path: Path, capsys: Capture) -> None:
    """Dollar signs and texts that look like numbers come back as they were."""
    path = tmp_path / "compose.yaml"
    path.write_text("services: {web: {image: x, command: ['$$A', '0o17', '1e3', '0440']}}\n")
    assert main(["config", "-f", str(path)], {}) == ExitCode.CONVERGED
    first = capsys.readouterr().out
    assert "$$A" in first
    path.write_text(first)
    assert main(["config", "-f", str(path)], {}) == ExitCode.CONVERGED
    assert capsys.readouterr().out == first


@pytest.mark.parametrize("flags", [(), ("--no-interpolate",)])
def test_json_keeps_dollar_signs_escaped(
    tmp_path: Path, capsys: Capture, flags: tuple[str, ...]
) -> None:
    """The output is a Compose file with the same values, as that of `docker compose config`."""
    file = tmp_path / "compose.yaml"
    file.write_text("services: {web: {image: web, environment: {PW: pa$$word}}}")
    for _ in range(2):
        assert main(["config", "-f", str(file), "--format", "json", *flags], {}) == 0
        printed = capsys.readouterr().out
        assert json.loads(printed)["services"]["web"]["environment"] == {"PW": "pa$$word"}
        file.write_text(printed)


def test_output_drops_env_files_and_unused_secrets_but_keeps_route_certificates(
    tmp_path: Path, capsys: Capture
) -> None:
    """Env files and unused resources are dropped, but not the certificate of a route."""
    (tmp_path / "a").write_text("A=1")
    route = {"host": "shop.test", "port": 80, "certificate": "pem"}
    web = {"image": "x", "env_file": "a", "x-dray": {"ingress": [route]}}
    secrets = {"pem": {"external": True}, "spare": {"file": "a"}}
    (tmp_path / "c.yaml").write_text(json.dumps({"services": {"web": web}, "secrets": secrets}))
    assert main(["config", "-f", str(tmp_path / "c.yaml")], {}) == ExitCode.CONVERGED
    config = yaml.safe_load(capsys.readouterr().out)
    assert list(config["secrets"]) == ["pem"]
    assert config["services"]["web"].keys() & {"env_file", "environment"} == {"environment"}


def test_no_env_resolution_prints_env_files_without_reading_them(tmp_path, capsys):
    """As in Compose, they may be missing."""
    (tmp_path / "a.env").write_text("A=hunter2")
    file = tmp_path / "compose.yaml"
    file.write_text("services: {web: {image: x, env_file: [a.env, b.env], environment: [B=1]}}")
    assert main(["config", "-f", str(file), "--no-env-resolution", "--format", "json"], {}) == 0
    service = json.loads(capsys.readouterr().out)["services"]["web"]
    assert service["environment"] == {"B": "1"}
    assert service["env_file"] == [{"path": str(tmp_path / name)} for name in ("a.env", "b.env")]
