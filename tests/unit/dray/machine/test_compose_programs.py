"""A script stands in for every Compose of an imported server, until the programs are put back."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
from types import SimpleNamespace

import pytest

from dray.machine.compose_plugin import ComposePlugin, ImportedProject
from dray.machine.compose_programs import DISPLACED_NAME, MARKER
from dray.node.features.takeovers.plugin_repair import repair_plugin
from dray.node.system.path_watcher import PathWatcher
from tests.support.local_directories import read, write

FIRST = "usr/local/lib/docker/cli-plugins/docker-compose"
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


@pytest.mark.parametrize("is_noticed", [False, True])
@pytest.mark.parametrize("target", [DISPLACED_NAME, "docker-compose-2"])
@pytest.mark.parametrize("path", [FIRST, STANDALONE])
def test_a_link_that_leads_back_to_the_program_does_not_replace_it(
    tmp_path, path, target, is_noticed
):
    """A user links to the original, or to the script after renaming that."""
    install(tmp_path, path, "v2")
    plugin, program = import_shop(tmp_path), tmp_path / path
    program.rename(program.with_name("docker-compose-2"))
    program.symlink_to(target)
    if is_noticed:
        assert (plugin.refresh(), find_version(program)) == ((), "v2")
    plugin.remove()
    assert program.read_text() == "#!/bin/sh\necho v2\n"


def test_a_download_that_replaces_dockers_first_plugin_waits_for_its_chmod(tmp_path):
    """The script would get the permission in its place."""
    plugin = import_shop(tmp_path)
    write(tmp_path, {"download": "#!/bin/sh\necho new\n"})
    (tmp_path / "download").rename(plugin.path)
    plugin.refresh()
    plugin.path.chmod(0o755)
    plugin.refresh()
    assert find_version(plugin.path) == "new"


@pytest.mark.parametrize(
    ("line", "stays"),
    [
        ('exec sudo docker compose --env-file prod.env "$@"', True),
        ('exec {root}/usr/local/bin/docker-compose -f prod.yaml "$@"', True),
        ('exec {root}/usr/local/bin/docker-compose-1.29 "$@"', False),
        ('exec docker run docker/compose "$@" # as docker compose does', False),
        ('echo "docker compose is newer"; exec /opt/v1/compose "$@"', False),
    ],
)
def test_a_wrapper_that_calls_a_covered_compose_keeps_its_flags(tmp_path, line, stays):
    """The script would run dray without them."""
    wrapper, text = tmp_path / "root/bin/docker-compose", line.format(root=tmp_path)
    install(tmp_path, STANDALONE, "v2")
    install(tmp_path, "root/bin/docker-compose", f"wrapped\n{text}")
    assert import_shop(tmp_path).refresh() == ()
    assert (text in wrapper.read_text()) is stays


async def test_a_node_of_another_cluster_leaves_the_scripts_alone(tmp_path):
    """`dray dev` with another Python would take turns with the host's node in rewriting them."""
    plugin = await asyncio.to_thread(import_shop, tmp_path)
    faults = SimpleNamespace(replace_uncovered_programs=lambda _: None)
    await asyncio.to_thread(plugin.path.unlink)
    node = SimpleNamespace(cluster_id="c2", host=SimpleNamespace(faults=faults))
    await asyncio.wait_for(repair_plugin(node, plugin), 5)
    assert not await asyncio.to_thread(plugin.path.exists)
