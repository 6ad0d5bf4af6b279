"""The systemd units start the daemons with the right paths, and stop them cleanly."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from collections.abc import Mapping
from configparser import RawConfigParser
from pathlib import Path
from typing import Final

import pytest

from dray.daemon.settings import DaemonSettings
from dray.daemon.tasks import SHUTDOWN_GRACE_PERIOD_S
from dray.docker_api.serving import CONNECTIONS_MAX
from dray.host.core.units import VPN_UNITS, render_unit_file
from dray.host.layout import HostLayout
from dray.host.supervision.daemons import list_daemons
from dray.host.supervision.services import PACKAGED_UNITS_DIRECTORY
from dray.node.settings import NodeSettings
from dray.scheduler.settings import SchedulerSettings
from tests.conventions import tree

FOLDER: Final = tree.TOP / "packaging" / "systemd"
SETTINGS: Final[Mapping[str, type[DaemonSettings]]] = {
    "node": NodeSettings,
    "scheduler": SchedulerSettings,
}
README: Final = (tree.TOP / "README.md").read_text()
BY_HAND: Final = (tree.TOP / "docs/guides/external-etcd.md").read_text()  # who copies the units


DAEMONS: Final = {daemon.name: daemon for daemon in list_daemons(HostLayout())}


def unit(program: str) -> RawConfigParser:
    """Return the packaged unit of a program."""
    return parsed((FOLDER / f"dray-{program}.service").read_text())


def parsed(text: str) -> RawConfigParser:
    """Return the sections of a unit."""
    parser = RawConfigParser(delimiters=("=",), comment_prefixes=("#",), interpolation=None)
    parser.optionxform = str  # type: ignore[assignment,method-assign]
    parser.read_string(text)
    return parser


def installed(name: str) -> str:
    """Return the unit of a daemon as `dray init` installs it."""
    (packaged,) = PACKAGED_UNITS_DIRECTORY.rglob(f"dray-{name}.service")
    program, *arguments = DAEMONS[name].command
    return render_unit_file(packaged.read_text(), (shutil.which(program) or program, *arguments))


def settings(program: str) -> DaemonSettings:
    """Return a program's settings from the file that people make for its unit by hand."""
    text = re.search(rf"cat >(/etc/dray/{program}\.env) <<'END'\n(.*?)\n *END", BY_HAND, re.DOTALL)
    assert text is not None
    assert unit(program)["Service"]["EnvironmentFile"] == f"-{text[1]}"
    lines = (line.strip().partition("=") for line in text[2].splitlines())
    return SETTINGS[program].load([], {name: value for name, _, value in lines})


def test_there_is_a_unit_for_each_daemon() -> None:
    """And the page for doing it by hand has them all, with what etcd's own unit lacks."""
    found = {path.name for path in FOLDER.iterdir()}
    assert found == {
        "etcd.service.d",
        "managers",
        *(f"dray-{program}.service" for program in (*SETTINGS, "docker-api")),
        "dray-docker-api.socket",
    }
    assert "packaging/systemd/*.service" in BY_HAND
    assert "packaging/systemd/etcd.service.d" in BY_HAND


@pytest.mark.parametrize("program", SETTINGS)
def test_a_unit_restarts_its_daemon_and_allows_a_graceful_stop(program: str) -> None:
    """Its command is the one of the README's installation; systemd waits longer than it does."""
    service = unit(program)["Service"]
    command, *arguments = shlex.split(service["ExecStart"])
    assert arguments == [program, "run"]
    assert command.startswith("/opt/dray/")
    assert "/opt/dray" in README
    assert service["Restart"] == "always"
    assert float(service["TimeoutStopSec"]) >= SHUTDOWN_GRACE_PERIOD_S + 30.0


@pytest.mark.parametrize("program", SETTINGS)
def test_a_unit_creates_the_directories_that_its_daemon_uses(program: str) -> None:
    """Where the defaults of its settings put them, for nobody else to read."""
    service, found = unit(program)["Service"], settings(program)
    assert isinstance(found, NodeSettings | SchedulerSettings)
    assert Path("/var/lib", service["StateDirectory"]) == found.data_dir
    assert service["StateDirectoryMode"] == "0700"


def test_the_node_unit_keeps_its_runtime_directory_and_is_not_bound_to_docker() -> None:
    """A stop ends the daemon alone, and what containers have mounted stays where it is."""
    service, found = unit("node")["Service"], settings("node")
    assert isinstance(found, NodeSettings)
    assert service["KillMode"] == "mixed"
    assert service["NotifyAccess"] == "main"  # else it could not ask for time
    assert Path("/run", service["RuntimeDirectory"]) == found.run_dir
    assert service["RuntimeDirectoryPreserve"] == "yes"
    assert "docker.service" in unit("node")["Unit"]["After"]
    assert not unit("node").has_option("Unit", "Requires")  # an engine's restart is not its end
    assert not unit("node").has_option("Unit", "BindsTo")


@pytest.mark.parametrize("name", ["etcd", "scheduler"])
def test_the_etcd_and_scheduler_units_are_sandboxed(name: str) -> None:
    """It reads root's keys and writes its own folder; Docker's socket is out of its reach."""
    service = parsed(installed(name))["Service"]
    assert "DynamicUser" not in service
    assert "User" not in service
    assert service["CapabilityBoundingSet"] == ""
    assert service["NoNewPrivileges"] == "yes"
    assert service["ProtectSystem"] == "strict"
    assert "AF_UNIX" not in service["RestrictAddressFamilies"]
    assert {"etcd": "dray/manager", "scheduler": "dray/scheduler"}[name] == (
        service["StateDirectory"]
    )


@pytest.mark.parametrize("name", ["etcd", "scheduler", "node"])
def test_a_unit_that_is_installed_by_hand_stops_before_vpns_too(name: str) -> None:
    """It has no drop-in from `dray init`."""
    assert parsed(installed(name))["Unit"]["After"].endswith(VPN_UNITS)


def test_the_etcd_unit_always_restarts() -> None:
    """Its address may come late, and it ends after those that store in it."""
    etcd = parsed(installed("etcd"))
    drop_in = parsed((FOLDER / "etcd.service.d/dray.conf").read_text())
    assert drop_in["Unit"].items() <= etcd["Unit"].items()
    assert etcd["Service"]["Restart"] == drop_in["Service"]["Restart"] == "always"
    assert etcd["Service"]["Type"] == "exec"  # its start waits for no other member
    assert etcd["Unit"]["Before"] == "dray-node.service dray-scheduler.service"
    assert Path("/var/lib", etcd["Service"]["StateDirectory"]) == HostLayout().manager_directory


def test_the_docker_api_units_match_the_daemons_sockets_and_command() -> None:
    """In the folder of its daemon, by a unit that says the same as what `dray init` makes."""
    daemon = DAEMONS["docker-api"]
    text = (FOLDER / "dray-docker-api.socket").read_text()
    assert re.findall("^ListenStream=(.*)$", text, re.MULTILINE) == list(
        map(str, daemon.activation_sockets)
    )
    found = settings("node")
    assert isinstance(found, NodeSettings)
    assert {each.parent for each in daemon.activation_sockets} == {found.run_dir}
    command = shlex.split(unit("docker-api")["Service"]["ExecStart"])[1:]
    own = daemon.command[daemon.command.index("docker-api") :]
    assert command == [*own, "--listeners", "3,4"]


@pytest.mark.parametrize("program", ["docker-api", "node"])
def test_units_have_no_start_limit_and_enough_file_descriptors(program: str) -> None:
    """A start limit would end the socket's unit, too; 500 streams need more than 1,024 files."""
    assert unit(program)["Unit"]["StartLimitIntervalSec"] == "0"
    assert int(unit(program)["Service"]["LimitNOFILE"]) >= 4 * CONNECTIONS_MAX


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_verifies_the_units_without_warnings(tmp_path: Path) -> None:
    """It has nothing to say about them; there may be other units on the machine."""
    for name in DAEMONS:
        (tmp_path / f"dray-{name}.service").write_text(installed(name))
    socket = FOLDER / "dray-docker-api.socket"
    (tmp_path / socket.name).write_text(socket.read_text())
    files = sorted(map(str, tmp_path.iterdir()))
    done = subprocess.run(
        ["systemd-analyze", "verify", *files], capture_output=True, text=True, check=False
    )
    assert not [line for line in done.stderr.splitlines() if "dray-" in line]
