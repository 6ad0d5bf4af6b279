"""Releases are installed whole or not at all, and those in use are never removed."""

from __future__ import annotations

import errno
import os
import re
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from dray.errors import AlreadyExists, FailedPrecondition, InvalidRequest, ResourceExhausted
from dray.host import releases
from dray.host.core.etcd_versions import choose_bundled_etcd
from dray.host.core.units import render_unit_file, retarget_unit_file
from dray.host.layout import HostLayout
from dray.host.packaged import install_package, remove_package
from dray.host.store import program
from dray.host.supervision.daemons import list_daemons
from dray.host.supervision.services import PACKAGED_UNITS_DIRECTORY
from tests.support.bundles import FILES, write_bundle


@pytest.fixture
def layout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> HostLayout:
    """Return an empty host. Syncing this machine's disk would take too long."""
    monkeypatch.setattr(releases, "_sync_file_system", lambda _: None)
    return HostLayout(tmp_path)


def install(layout: HostLayout, *versions: str) -> None:
    """Install tiny bundles."""
    for version in versions:
        releases.install_release(layout, write_bundle(layout.root, version))


def test_daemons_start_from_the_activated_release(layout: HostLayout) -> None:
    """A running supervisor notices it too."""
    daemon = list_daemons(layout)[-1]
    install(layout, "1.10", "1.9", "1.9")
    assert releases.list_releases(layout) == ["1.9", "1.10"]
    assert daemon.resolve_command()[0] == sys.executable
    releases.activate_release(layout, "1.9")
    assert releases.read_current_release(layout) == "1.9"
    assert daemon.resolve_command()[0] == str(layout.root / "opt/dray/current/bin/python")


def test_reinstalling_repairs_a_release_and_different_content_is_refused(
    layout: HostLayout,
) -> None:
    """Running daemons import from it."""
    install(layout, "1.0")
    file = layout.releases_directory / "1.0/lib/a/b.py"
    file.write_text("damaged")
    install(layout, "1.0")
    with pytest.raises(AlreadyExists):
        releases.install_release(layout, write_bundle(layout.root, "1.0", {"other": b""}))
    assert file.read_bytes() == FILES["lib/a/b.py"]


def test_a_failed_installation_leaves_nothing(
    layout: HostLayout, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The archive is truncated, the disk fills up, or it is full from the start."""
    archive = write_bundle(layout.root, "1.0")
    archive.write_bytes(archive.read_bytes()[:-1])
    with pytest.raises(InvalidRequest, match="truncated"):
        releases.install_release(layout, archive)

    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fchmod", fail)
    with pytest.raises(ResourceExhausted, match="No space"):
        install(layout, "1.0")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10**6))
    with pytest.raises(ResourceExhausted, match="has 1 MB"):
        install(layout, "1.0")
    assert os.listdir(layout.releases_directory) == [".lock"]


def test_pruning_keeps_current_running_and_explicitly_kept_releases(layout: HostLayout) -> None:
    """The release of a running etcd stays, and so does an installation by pip."""
    install(layout, "1", "2", "3", "4")
    releases.activate_release(layout, "4")
    (layout.root / "proc/7").mkdir(parents=True)
    (layout.root / "proc/7/exe").symlink_to(layout.releases_directory / "1/etcd/3.5/etcd")
    (layout.releases_directory / "lib").mkdir()
    assert releases.prune_releases(layout, keep={"3"}) == ["2"]
    assert {*os.listdir(layout.releases_directory)} == {".lock", "1", "3", "4", "current", "lib"}


def test_os_packages_never_remove_or_replace_a_manually_installed_release(
    layout: HostLayout,
) -> None:
    """An older package does not replace a release that came from elsewhere either."""
    for version in ("1", "3", "2"):
        install_package(layout, write_bundle(layout.root, version))
    assert releases.list_releases(layout) == ["2", "3"]
    assert releases.read_current_release(layout) == "2"
    install(layout, "5")
    releases.activate_release(layout, "5")
    install_package(layout, write_bundle(layout.root, "4"))
    remove_package(layout)
    assert releases.list_releases(layout) == [releases.read_current_release(layout)] == ["5"]


def test_removing_the_package_keeps_the_release_until_the_node_has_left(layout: HostLayout) -> None:
    """Once it has left its cluster, nothing stays."""
    install_package(layout, write_bundle(layout.root, "1"))
    layout.settings_directory.mkdir(parents=True)
    layout.node_settings_file.touch()
    remove_package(layout)
    assert releases.read_current_release(layout) == "1"
    layout.node_settings_file.unlink()
    remove_package(layout)
    assert not releases.list_releases(layout)
    assert not (layout.root / "usr/local/bin/dray").is_symlink()


def test_activation_and_etcd_lookup_fail_without_the_recorded_etcd_version(
    layout: HostLayout,
) -> None:
    """Neither a release without it is activated, nor the etcd on PATH started."""
    install(layout, "1.0")
    program.record_etcd_minor(layout, "3.99")
    with pytest.raises(FailedPrecondition, match=r"etcd 3\.99"):
        releases.activate_release(layout, "1.0")
    with pytest.raises(FailedPrecondition, match=r"etcd 3\.99"):
        program.find_etcd_command(program.read_recorded_etcd_minor(layout))


@pytest.mark.parametrize(
    ("on_path", "cluster", "expected"),
    [
        ("3.4.23", "", "3.6"),
        ("3.5.16", "3.5.16", "3.5"),
        ("3.4.23", "3.4.23", ""),
        ("", "3.4.23", "3.5"),
        ("", "3.7.0", "3.6"),  # which the check before joining refuses
    ],
)
def test_a_new_member_prefers_the_clusters_etcd_minor_version(
    on_path: str, cluster: str, expected: str
) -> None:
    """It is the cluster's minor version if the host has that."""
    assert choose_bundled_etcd(("3.5", "3.6"), on_path, cluster) == expected
    assert choose_bundled_etcd((), on_path, cluster) == ""


def test_retargeting_changes_only_the_python_of_drays_own_units() -> None:
    """Only the Python changes, and only in a unit that dray wrote."""
    packaged = "[Unit]\n[Service]\nExecStart=/opt/dray/bin/dray node run\nNice=5\n"
    old, new = (
        render_unit_file(packaged, (python, "-P", "-m", "dray.cli", "node", "run"))
        for python in ("/my venv/bin/python", "/opt/dray/current/bin/python")
    )
    assert retarget_unit_file(old, "/opt/dray/current/bin/python") == new
    assert retarget_unit_file(packaged, "/opt/dray/current/bin/python") == packaged


@pytest.mark.parametrize(
    ("server", "tool", "cluster", "is_used"),
    [
        ("3.5.26", "3.5.26", "3.5.0", True),
        ("3.6.8", "3.6.8", "3.6.0", True),
        ("3.5.25", "3.5.25", "3.5.0", False),
        ("3.6.8", "3.5.26", "3.6.0", False),
        ("3.5.26", "3.5.26", "3.6.0", False),
        ("3.6.8", "3.6.8", "", False),
    ],
)
def test_etcdutl_is_used_only_if_its_version_fits_the_server_and_the_cluster(
    tmp_path, monkeypatch, server, tool, cluster, is_used
):
    """A bundle's tool lies beside its server."""
    for name, text in (
        ("etcd", f"etcd Version: {server}"),
        ("etcdutl", f"etcdutl version: {tool}"),
    ):
        (tmp_path / name).write_text(f"#!/bin/sh\necho {text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setattr(program, "list_bundled_etcd", lambda: {server[:3]: tmp_path / "etcd"})
    assert program.find_etcdutl(server[:3], cluster) == (tmp_path / "etcdutl" if is_used else None)


@pytest.mark.parametrize("name", ["dray-node.service", "dray-scheduler.service"])
def test_an_upgrade_adds_the_settings_that_an_earlier_unit_lacks(name) -> None:
    """It then has those of a new installation. A value of the administrator's is kept."""
    packaged = (PACKAGED_UNITS_DIRECTORY / name).read_text()
    new = render_unit_file(packaged, ("/python", "-P", "-m", "dray.cli"))
    old = re.sub(r"(?m)^(OOMPolicy|MemoryMin)=.*\n", "", new)
    assert sorted(retarget_unit_file(old, "/python").split("\n")) == sorted(new.split("\n"))
    edited = new.replace("MemoryMin=160M", "MemoryMin=0")
    assert retarget_unit_file(edited, "/python") == edited != new
