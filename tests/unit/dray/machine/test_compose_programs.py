"""A script stands in for every Compose of an imported server, until the programs are put back."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess

import pytest

from dray.machine.compose_plugin import ComposePlugin, ImportedProject
from dray.machine.compose_programs import DISPLACED_NAME, MARKER
from dray.node.system.path_watcher import PathWatcher
from tests.support.local_directories import read, write

PACKAGED = "usr/libexec/docker/cli-plugins/docker-compose"
STANDALONE = "usr/local/bin/docker-compose"
OWN = "home/ci/.docker/cli-plugins/docker-compose"


def install(root, path, version):
    """Write a Compose as `curl -o` and `chmod` do."""
    write(root, {path: f"#!/bin/sh\necho {version}\n"})
    (root / path).chmod(0o755)


def import_shop(root):
    """Return the plugin after an import."""
    plugin = ComposePlugin(root)
    plugin.add_project(ImportedProject("shop", "c1", "/srv/shop", "/run/docker.sock"))
    return plugin


def find_version(path):
    """Return which Compose a covered path leads to; completion always goes there."""
    assert MARKER in path.read_text()
    return subprocess.check_output([path, "__complete"], text=True).strip()


def test_each_program_is_covered_and_put_back(tmp_path):
    """A link to a covered one stays, and Docker's first plugin leads to the one it would take."""
    paths = (PACKAGED, STANDALONE, OWN, "var/lib/ci/bin/docker-compose", "opt/v1/compose")
    for path in paths:
        install(tmp_path, path, path)
    write(tmp_path, {"etc/passwd": "ci:x:7:7::/var/lib/ci:/bin/sh\nnobody:x:9:9::/:\n"})
    links = {"usr/bin": tmp_path / PACKAGED, "opt/bin": tmp_path / "opt/v1/compose"}
    for directory, target in links.items():
        (tmp_path / directory).mkdir()
        (tmp_path / directory / "docker-compose").symlink_to(target)
    before, plugin = read(tmp_path), import_shop(tmp_path)
    assert plugin.refresh() == ()
    assert [find_version(tmp_path / path) for path in paths[:-1]] == list(paths[:-1])
    assert find_version(tmp_path / "opt/bin/docker-compose") == "opt/v1/compose"
    assert find_version(plugin.path) == PACKAGED
    assert (tmp_path / "usr/bin/docker-compose").is_symlink()
    plugin.remove_project("shop")
    assert read(tmp_path) == before
    assert {name: (tmp_path / name / "docker-compose").readlink() for name in links} == links


def test_a_later_download_is_covered_once_it_is_executable_and_stays_the_newest(tmp_path):
    """Also one that the node has not noticed yet outlasts the removal."""
    install(tmp_path, STANDALONE, "old")
    plugin = import_shop(tmp_path)
    install(tmp_path, STANDALONE, "new")
    write(tmp_path, {OWN: "half"})
    plugin.refresh()
    assert (find_version(tmp_path / STANDALONE), (tmp_path / OWN).read_text()) == ("new", "half")
    install(tmp_path, OWN, "own")
    plugin.refresh()
    assert find_version(tmp_path / OWN) == "own"
    install(tmp_path, STANDALONE, "newest")
    plugin.remove()
    assert read(tmp_path / "usr") == {"local/bin/docker-compose": "#!/bin/sh\necho newest\n"}


def test_a_users_links_and_pipes_make_root_change_nothing_else(tmp_path):
    """A directory outside the home is reported, and so is a snap, which cannot be renamed."""
    for path in (OWN, "srv/tools/docker-compose", "snap/bin/docker-compose"):
        install(tmp_path, path, "v2")
    write(tmp_path, {"etc/shadow": "secret", "home/ci/.local/bin/a": ""})
    for name in (".docker-compose.new", DISPLACED_NAME):
        (tmp_path / OWN).with_name(name).symlink_to(tmp_path / "etc/shadow")
    (tmp_path / "home/ci/bin").symlink_to(tmp_path / "srv/tools")
    os.mkfifo(tmp_path / "home/ci/.local/bin/docker-compose")
    plugin = import_shop(tmp_path)
    expected = [f"{tmp_path}/{name}/bin/docker-compose" for name in ("snap", "home/ci")]
    assert plugin.list_uncovered_programs() == expected
    assert dict(plugin.refresh()).keys() == set(expected)
    assert find_version(tmp_path / OWN) == "v2"
    assert read(tmp_path / "etc") == {"shadow": "secret"}
    assert read(tmp_path / "srv") == {"tools/docker-compose": "#!/bin/sh\necho v2\n"}


def test_a_script_goes_with_its_program_but_a_users_copy_stays(tmp_path):
    """Meanwhile a diversion tells dpkg where the package's file is."""
    install(tmp_path, PACKAGED, "v2")
    write(tmp_path, {"var/lib/dpkg/status": "", STANDALONE: ""})
    plugin, diversions = import_shop(tmp_path), tmp_path / "var/lib/dpkg/diversions"
    displaced = (tmp_path / PACKAGED).with_name(DISPLACED_NAME)
    assert diversions.read_text() == f"/{PACKAGED}\n/{displaced.relative_to(tmp_path)}\n:\n"
    shutil.copy(tmp_path / PACKAGED, tmp_path / STANDALONE)
    (tmp_path / PACKAGED).unlink()
    plugin.refresh()
    assert find_version(tmp_path / PACKAGED) == find_version(tmp_path / STANDALONE) == "v2"
    displaced.unlink()
    plugin.refresh()
    assert (diversions.read_text(), list(displaced.parent.iterdir())) == ("", [])
    assert (tmp_path / STANDALONE).exists()


@pytest.mark.parametrize("path", [STANDALONE, OWN])
async def test_the_node_notices_a_download_also_into_a_new_directory(tmp_path, path):
    """Other files do not wake it."""

    def prepare():
        install(tmp_path, STANDALONE, "old")
        write(tmp_path, {"home/ci/.profile": ""})
        watcher.add(import_shop(tmp_path).list_watched_paths())

    with contextlib.closing(PathWatcher()) as watcher:
        await asyncio.to_thread(prepare)
        await asyncio.to_thread(write, tmp_path, {"usr/local/bin/other": "", "home/ci/a": ""})
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(watcher.wait(), 0.01)
        await asyncio.to_thread(install, tmp_path, path, "new")
        await watcher.wait()
