"""On an imported server, `docker compose` reaches dray for its projects, and Compose for others."""

from __future__ import annotations

import hashlib
import json
import os
import pwd
import subprocess

import pytest

from dray.cli.machine import compose_plugin as plugin
from dray.cli.workflows.takeover.plugin_process import find_config_variables
from dray.machine.compose_plugin import ComposePlugin, ImportedProject
from tests.support.local_directories import read, write

REAL = '#!/bin/sh\necho "real $*"; cat'


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """A host whose Compose was where the plugin is now, in the directory of its project shop."""
    installed = ComposePlugin(tmp_path)
    write(tmp_path, {str(installed.path): REAL, "shop/compose.yaml": "services: {}"})
    installed.path.chmod(0o755)
    installed.add_project(ImportedProject("shop", "c1", f"{tmp_path}/shop", "/run/engine.sock"))
    monkeypatch.chdir(tmp_path / "shop")
    return installed


@pytest.mark.parametrize(
    ("command", "files", "is_imported"),
    [
        ("up -d", {}, True),
        ("--profile a --ansi=never --dry-run run -p 80:80 web", {}, True),
        ("-p staging up", {}, False),
        ("-pshop -f /missing.yaml up", {}, True),
        ("up", {".env": "COMPOSE_PROJECT_NAME=staging"}, False),
        ("--env-file a.env -f compose.yaml up", {"a.env": "COMPOSE_PROJECT_NAME=staging"}, False),
        ("up", {"compose.override.yaml": "name: staging"}, False),
        ("-f ../other/c.yaml up", {"../other/c.yaml": "services: {a: {unknown: '${X:?}'}}"}, False),
        ("-f ../new/c.yaml up", {"../new/c.yaml": "name: ${N}", "../new/.env": "N=shop"}, True),
        ("--project-directory ../other -f compose.yaml up", {}, False),
        ("up", {"compose.yaml": "a: [unreadable"}, True),
        ("-f ../other/c.yaml up", {"../other/c.yaml": "a: [unreadable"}, False),
    ],
)
def test_the_project_is_chosen_as_compose_chooses_it(installed, command, files, is_imported):
    """If dray cannot read the name, the directory decides."""
    write(installed.root / "shop", files)
    found = plugin.find_project(installed.list_projects(), command.split(), {})
    assert bool(found) is is_imported


def run(installed, *words, text="", **variables):
    """Start the plugin as Docker does, for a user without a login."""
    environment = {"HOME": str(installed.root), "PATH": "/usr/bin:/bin", **variables}
    return subprocess.run(
        [installed.path, *words],
        input=text,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.slow
def test_compose_gets_other_projects_and_engines_with_their_arguments_and_input(installed):
    """The imported project never falls back to it, not even without a login."""
    assert json.loads(run(installed, "docker-cli-plugin-metadata").stdout)["SchemaVersion"]
    refused = run(
        installed, "--log-level", "info", "compose", "up", DOCKER_HOST="unix:///run/engine.sock"
    )
    assert (refused.returncode, refused.stdout, "no login" in refused.stderr) == (1, "", True)
    assert run(installed, "compose", "-f", "-", "up", text="name: shop").returncode == 1
    piped = run(installed, "compose", "-f", "-", "up", text="name: wiki")
    assert piped.stdout == "real compose -f - up\nname: wiki"
    assert run(installed, "-H", "ssh://b", "compose", "up").stdout == "real -H ssh://b compose up\n"
    meta = f".docker/contexts/meta/{hashlib.sha256(b'b').hexdigest()}/meta.json"
    host = json.dumps({"Endpoints": {"docker": {"Host": "tcp://b:2376"}}})
    write(installed.root, {".docker/config.json": '{"currentContext": "b"}', meta: host})
    assert run(installed, "compose", "up").stdout == "real compose up\n"


def test_the_last_project_takes_the_plugin_with_it_and_compose_returns(installed):
    """A damaged record still counts, and a Compose that was installed over the plugin is kept."""
    write(installed.root, {"var/lib/dray-compose/wiki.json": "{", str(installed.path): "newer"})
    installed.refresh()
    installed.remove_project("shop")
    assert [project.name for project in installed.list_projects()] == ["wiki"]
    assert installed.path.read_text() != "newer"
    installed.remove_project("wiki")
    assert read(installed.root / "usr") == {"local/lib/docker/cli-plugins/docker-compose": "newer"}
    assert not list((installed.root / "var/lib").iterdir())


@pytest.mark.parametrize(
    ("words", "host", "command"),
    [
        ("-D -H ssh://b compose -f compose up", "ssh://b", "-f compose up"),
        (
            "-f compose --tlsverify --host=tcp://b:1 -p x up -H",
            "tcp://b:1",
            "-f compose -p x up -H",
        ),
        ("--log-level ERROR -Hssh://b exec compose ls", "ssh://b", "exec compose ls"),
        ("--version", "", "--version"),
    ],
)
def test_the_engines_flags_are_found_for_docker_and_a_standalone_compose(words, host, command):
    """`compose` can also be the name of a file or of a service."""
    docker, rest = plugin.split_docker_flags(words.split())
    assert (docker.host, rest) == (host, command.split())


@pytest.mark.slow
def test_a_list_without_an_imported_project_fails_but_shows_the_others(installed):
    """Compose's own entry for it comes from containers that are left over."""
    rows = [{"Name": name, "Status": "exited(1)", "ConfigFiles": "/c"} for name in ("shop", "wiki")]
    installed.path.with_name("compose.before-dray").write_text(
        f"#!/bin/sh\necho '{json.dumps(rows)}'"
    )
    listed = run(installed, "compose", "ls", "-aq")
    assert (listed.returncode, listed.stdout, "login" in listed.stderr) == (1, "wiki\n", True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "verb", "status"),
    [("stopping", "down", 0), ("stopping", "up", 1), ("running", "down", 1)],
)
def test_a_units_stop_command_spares_the_project_while_the_host_shuts_down(
    installed, state, verb, status
):
    """Other commands go on, to fail here for want of a login."""
    write(installed.root, {"bin/systemctl": f"#!/bin/sh\necho {state}"})
    (installed.root / "bin/systemctl").chmod(0o755)
    done = run(installed, "compose", verb, PATH=str(installed.root / "bin"))
    assert (done.returncode, "skipped" in done.stderr) == (status, not status)


@pytest.mark.parametrize(("verb", "name"), [("up", "shop"), ("create", "shop"), ("ps", "")])
def test_a_deployment_names_the_imported_project(installed, monkeypatch, verb, name):
    """A restore script with a file of its own is then not refused for lack of a terminal."""
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "")
    monkeypatch.setattr("sys.argv", [])
    monkeypatch.setattr("dray.machine.systemd_state.has_just_booted", lambda: False)
    monkeypatch.setattr("dray.cli.__main__.main", lambda: os.environ["COMPOSE_PROJECT_NAME"])
    [project] = installed.list_projects()
    assert plugin._run_dray(project, ["-f", "restore.yaml", verb], {"DRAY_CONTEXT": "a"}) == name


def test_a_unit_without_a_home_directory_finds_its_users_logins(monkeypatch):
    """Docker's own `--config` counts too."""
    monkeypatch.delenv("HOME", raising=False)
    home = pwd.getpwuid(os.getuid()).pw_dir.rstrip("/")
    expected = {"XDG_CONFIG_HOME": f"{home}/.config", "DOCKER_CONFIG": f"{home}/.docker"}
    assert find_config_variables("", {}) == expected
    assert find_config_variables("/ci", {"HOME": "/root"}) == {"DOCKER_CONFIG": "/ci"}


@pytest.mark.slow
def test_compose_is_started_under_its_own_name(installed):
    """A link to a snap or to a version manager's shim selects the program by that."""
    displaced = installed.path.with_name("compose.before-dray")
    displaced.unlink()
    displaced.symlink_to("/bin/sh")
    started = run(installed, "-c", "echo $0", COMPOSE_PROJECT_NAME="wiki")
    assert started.stdout == f"{installed.path}\n"
