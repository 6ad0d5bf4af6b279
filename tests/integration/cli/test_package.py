"""The Debian package installs, is upgraded and goes on a machine whose containers run meanwhile."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from tests.lab import Host, releases
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for

COMPOSE: Final = "name: shop\nservices: {web: {image: 'dray-test/web:1', stop_grace_period: 1s}}\n"
DAEMONS: Final = ("scheduler run", "node run")


def built(release: str, folder: Path) -> Path:
    """Build the package for the Python of a release; return its path in the folder."""
    python = releases.python_of(releases.root_of(release))
    done = subprocess.run(
        [releases.CHECKOUT / "packaging/deb/build", "--python", python],
        capture_output=True,
        text=True,
        check=False,
        timeout=240,
    )
    assert done.returncode == 0, done.stderr
    return Path(shutil.move(releases.CHECKOUT / done.stdout.strip(), folder))


def dpkg(host: Host, *arguments: object) -> str:
    """Run dpkg, which knows nothing of what was only unpacked on a host; return what it said."""
    words = ["dpkg", "--force-depends", *map(str, arguments)]
    return host.exec(words, timeout_s=120.0).stderr


def dray(host: Host, *arguments: str, check: bool = True) -> str:
    """Run the installed command; return what it printed."""
    words = ["/usr/bin/dray", *arguments]
    environment = {"HOME": "/run"}
    return host.exec(words, timeout_s=180.0, check=check, environment=environment).stdout


def pids(host: Host) -> dict[str, str]:
    """Return the process of each daemon that runs."""
    found = {
        name: host.exec(["pgrep", "-f", f"dray.cli {name}"], check=False).stdout.strip()
        for name in DAEMONS
    }
    return {name: pid for name, pid in found.items() if pid}


@contextmanager
def running(host: Host) -> Iterator[None]:
    """Run the installed `dray run`, as an init system would, until the block ends."""
    with (host.directory / "run.log").open("ab") as log:
        process = host.popen(["/usr/bin/dray", "run"], stdout=log, stderr=log)
        try:
            yield
        finally:
            process.terminate()
            process.wait(60)


def init_without_wireguard(host: Host) -> None:
    """The package only recommends `wg`, and a script of an earlier release does not install it."""
    host.exec(["mount", "--bind", "/dev/null", "/usr/bin/wg"])
    words = ["/usr/bin/dray", "init", "--advertise", host.address]
    refused = host.exec([*words, "--encryption"], check=False, environment={"HOME": "/run"})
    assert (refused.returncode, "--no-encryption" in refused.stderr) == (1, True), refused.stderr
    warning = host.exec(words, timeout_s=180.0, environment={"HOME": "/run"}).stderr
    for text in ("NOT ENCRYPTED", "apt install wireguard-tools", "dray network encrypt"):
        assert text in warning.partition("node       ready")[2], warning


@pytest.mark.timeout(600)
def test_the_package_over_a_running_cluster(lab_factory: LabFactory, tmp_path: Path) -> None:
    """Containers are the same ones after an upgrade, which restarts the daemons, and a removal."""
    release = releases.newest()
    package = built(release, tmp_path)
    host = lab_factory(1, releases=(release,)).host(1)
    dpkg(host, "--install", package)
    completion = host.exec(["cat", "/usr/share/bash-completion/completions/dray"]).stdout
    assert completion == dray(host, "completion", "bash")

    with running(host):
        host.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
        init_without_wireguard(host)
        dray(host, "up", "-f", "/run/compose.yaml", "--timeout", "60s")
        [container] = host.containers("dray.service=web")
        before = pids(host)
        assert set(before) == set(DAEMONS)

        dpkg(host, "--install", package)
        after = pids(host)
        assert set(after) == set(DAEMONS)
        assert not set(after.values()) & set(before.values())
        wait_for(
            lambda: "ready" in dray(host, "node", "ls", check=False),
            "the machine is back",
            deadline_s=60.0,
        )

        assert "dray leave" in dpkg(host, "--remove", "dray")
        assert pids(host) == {}
    container.reload()
    assert container.status == "running"
    assert "dray" not in host.exec(["ls", "/opt"]).stdout.split()
