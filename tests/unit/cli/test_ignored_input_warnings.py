"""Variables and misspelled extensions that have no effect get a warning, and nothing else does."""

import pytest

from dray.cli.app import main

WEB = "services: {web: {image: x}}"


@pytest.fixture
def check(tmp_path, monkeypatch, capsys):
    """Return a function that gives the standard error of `dray config -q`."""
    monkeypatch.chdir(tmp_path)

    def run(text, env_file="", **environment):
        (tmp_path / "compose.yaml").write_text(text)
        (tmp_path / ".env").write_text(env_file)
        main(["config", "-q"], environment)
        return capsys.readouterr().err

    return run


@pytest.mark.parametrize("key", ["x-drey", "x-dary", "x-Dray", "x_dray", "dray", "x-dray.ingress"])
def test_a_misspelled_x_dray_gets_a_suggestion(check, key):
    """It gets a suggestion at the top level and in a service."""
    assert "did you mean 'x-dray'?" in check(f"{key}: {{}}\n{WEB}")
    assert "did you mean 'x-dray'?" in check(f"services: {{web: {{image: x, {key}: {{}}}}}}")


@pytest.mark.parametrize("key", ["x-port", "x-prots", "x_ports"])
def test_a_misspelled_x_ports_gets_a_suggestion(check, key):
    """It gets a suggestion in a service."""
    assert "did you mean 'x-ports'?" in check(f"services: {{web: {{image: x, {key}: []}}}}")


@pytest.mark.parametrize(
    ("keys", "path"),
    [
        ("deploy: {x-ports: [a.test:80]}", "deploy.x-ports"),
        ("deploy: {x-port: [a.test:80]}", "deploy.x-port"),
        ("deploy: {x-dray: {policy: spread}}", "deploy.x-dray"),
        ("deploy: {placement: {x-drey: {}}}", "deploy.placement.x-drey"),
        ("healthcheck: {disable: true, x-ports: []}", "healthcheck.x-ports"),
        ("ports: [{target: 80, x-ports: []}]", "ports[0].x-ports"),
        ("networks: {default: {x-dray: {}}}", "networks.default.x-dray"),
    ],
)
def test_an_extension_at_a_wrong_level_gets_one_warning_and_the_file_loads(check, keys, path):
    """It names the right place."""
    [line] = check(f"services: {{web: {{image: x, {keys}}}}}").splitlines()
    assert line.startswith("dray: warning: ")
    assert f"services.web.{path}: has no effect" in line
    assert line.endswith("it belongs directly under services.web)")


def test_x_ports_outside_a_service_gets_a_warning_unless_it_is_an_anchor(check):
    """Names that users choose, and other tools' extensions, are left alone."""
    assert "directly under a service" in check(f"x-ports: [a.test:80]\n{WEB}")
    assert "directly under a service" in check(f"volumes: {{v: {{x-ports: []}}}}\n{WEB}")
    assert check(f"x-ports: &p [a.test:80]\nx-base: {{deploy: {{x-ports: []}}}}\n{WEB}") == ""
    assert check("services: {web: {image: x, labels: {x-ports: a}, x-ports: [a.test:80]}}") == ""


@pytest.mark.parametrize("line", ["x-port: 80", "x-ray: 1", "x-drays: &a {}", "x-dray-base: {}"])
def test_unrelated_extensions_get_no_warning(check, line):
    """Anchors and other tools' keys are no typos."""
    assert check(f"{line}\n{WEB}") == ""


def test_misspelled_or_ineffective_compose_variables_get_a_warning_without_values(check):
    """The process's and those of `.env` count; no value is printed."""
    assert "did you mean COMPOSE_PROFILES?" in check(WEB, COMPOSE_PROFILE="a")
    assert "COMPOSE_BAKE: has no effect" in check(WEB, "COMPOSE_BAKE=true")
    assert "COMPOSE_ANSI: has no effect in an env file" in check(WEB, "COMPOSE_ANSI=never")
    assert "COMPOSE_PROGRESS has no effect" in check(WEB, COMPOSE_PROGRESS="json")
    assert "hunter2" not in check(WEB, "COMPOSE_OTHER=hunter2")


def test_used_variables_get_no_warning(check):
    """They are interpolated, passed on, applied or switched off."""
    text = "services: {web: {image: $COMPOSE_A, environment: [COMPOSE_B]}}"
    assert check(text, "COMPOSE_A=a\nCOMPOSE_B=b\nCOMPOSE_MENU=0", COMPOSE_ANSI="never") == ""
