"""A host of another Debian release runs that release's programs, and the daemons under test."""

import os
import sys
from pathlib import Path

import pytest

from tests.lab import Lab, LabError, LabUnavailable, debian, releases
from tests.lab.fixtures import LabFactory

VERSIONS = "import sys, grpc, dray.node.agent; print('%d.%d' % sys.version_info[:2])"


@pytest.mark.timeout(600)  # the first run on a machine makes the roots
def test_each_host_runs_the_programs_of_its_release(lab_factory: LabFactory) -> None:
    """Engine and tools are the release's; its disk and its containers are its own."""
    lab = lab_factory(2, releases=("bookworm", "trixie"), engines=({}, {"debug": True}))
    old, new = lab.hosts
    versions = [host.docker.version()["Version"].rpartition(".")[0] for host in lab.hosts]
    assert versions == ["20.10", "26.1"]
    for host in lab.hosts:
        assert _python(host.exec([sys.executable, "-c", VERSIONS]).stdout) == (3, 15)
    assert "nf_tables" in old.exec(["iptables", "-V"]).stdout
    assert [host.docker.info()["Debug"] for host in lab.hosts] == [False, True]
    new.exec(["sh", "-c", "echo kept > /srv/mine; echo kept > /etc/mine"])
    new.power_off()
    new.boot()
    assert new.exec(["cat", "/srv/mine", "/etc/mine"]).stdout == "kept\nkept\n"
    assert not (releases.root_of("trixie") / "srv/mine").exists()


@pytest.mark.timeout(600)
def test_a_host_is_upgraded_while_its_containers_run(lab_factory: LabFactory) -> None:
    """The new release's engine takes the disk and the running containers over."""
    host = lab_factory(1, releases=("bookworm",)).host(1)
    container = host.docker.containers.run("dray-test/web:1", detach=True)
    container.reload()
    started = container.attrs["State"]["StartedAt"]
    host.upgrade("trixie")
    assert host.docker.version()["Version"].startswith("26.1.")
    container.reload()
    assert container.status == "running"
    assert container.attrs["State"]["StartedAt"] == started
    assert container.exec_run(["true"]).exit_code == 0
    container.remove(force=True)
    assert _python(host.exec([sys.executable, "-c", VERSIONS]).stdout) == (3, 15)


def test_a_release_root_is_built_once_and_a_partial_build_is_discarded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One that a killed run has left half made, or that has grown old, is recreated."""
    monkeypatch.setenv("DRAY_LAB_CACHE", str(tmp_path))
    made: list[Path] = []

    def make(folder: Path) -> None:
        assert list(folder.iterdir()) == []
        (folder / "file").touch()
        made.append(folder)

    half = releases.cache_directory() / "sid-1.new"
    half.mkdir(parents=True)
    (half / "half").touch()
    path = releases.made_once("sid-1", make)
    assert releases.made_once("sid-1", make) == path
    assert len(made) == 1
    assert [entry.name for entry in path.iterdir()] == ["file"]


def test_building_a_release_root_does_not_delete_another_one_in_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Packages carry old dates; what is unpacked is not taken for a root that nobody wants."""
    monkeypatch.setenv("DRAY_LAB_CACHE", str(tmp_path))

    def make(folder: Path) -> None:
        (folder / "file").touch()
        os.utime(folder, (0, 0))
        releases.made_once("sid-2", lambda _: None)

    assert (releases.made_once("trixie-1", make) / "file").exists()


def test_a_release_root_uses_the_hosts_apt_proxy_settings() -> None:
    """Its apt has the machine's proxies and expectations, but checks signatures by itself."""
    dump = """\
Acquire "";
Acquire::AllowInsecureRepositories "1";
Acquire::IndexTargets::deb::Packages::MetaKey "x";
Acquire::Languages "";
Acquire::Languages:: "none";
Acquire::http::Proxy "http://127.0.0.1:3142";
APT::Install-Recommends "0";
"""
    assert debian.apt_settings(dump).splitlines() == [
        'Acquire::Languages:: "none";',
        'Acquire::http::Proxy "http://127.0.0.1:3142";',
    ]


def test_an_unavailable_release_is_reported_with_apts_error(tmp_path: Path) -> None:
    """A release that is not to be had is refused in apt's words, and nothing is gone around."""
    with pytest.raises(LabUnavailable, match="no-such-release"):
        debian.make("no-such-release", tmp_path / "root", ("base-files",), variant="extract")


def test_more_releases_than_hosts_are_refused() -> None:
    """A release without a host is a mistake of the caller."""
    with pytest.raises(LabError, match="more releases or engines"):
        Lab.up(1, releases=("trixie", "trixie"))


def _python(text: str) -> tuple[int, ...]:
    return tuple(int(part) for part in text.strip().split("."))
