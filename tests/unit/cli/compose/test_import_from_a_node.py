"""An import gives a project the files that its containers mount, with a checkout or without."""

from __future__ import annotations

import asyncio
import io
import os
from types import SimpleNamespace

import pytest

from dray.cli.workflows.takeover.loading import ProjectFiles
from dray.cli.workflows.takeover.local_paths import resolve_local_paths
from dray.cli.workflows.takeover.node_files import NodeFiles
from dray.cli.workflows.takeover.views import TakeoverPlanView
from dray.deploy.files import FileSelection
from dray.deploy.local_files import resolve_local_mounts
from dray.deploy.options import DeployOptions
from dray.model import Mount, MountKind
from dray.node.features.takeovers.host_files import read_host_file
from dray.node.runtime.docker.core.compose import summarize_projects
from dray.scheduler.features.takeovers.core.plan import plan_takeover
from dray.views import (
    ComposeContainer,
    ComposeProject,
    ComposeSetup,
    DirectoryReport,
    LocateDirectoriesResponse,
    MirrorState,
    StartTakeoverResponse,
)

COMPOSE = """
name: shop
services:
  web:
    image: web
    environment: [LEVEL]
    volumes:
      - ./data:/data
      - ./conf:/conf:ro
      - ./app.ini:/app.ini
      - ./etc:/e:ro
      - ./etc/state:/state
"""
CHECKOUT = {"compose.yaml": COMPOSE, ".env": "LEVEL=1", "conf/a": "edited", "app.ini": "a=1"}
SERVER = {**CHECKOUT, "conf/a": "running", "conf/key": "k", "data/upload": "u", "etc/state/s": "s"}


class FakeCluster:
    """A node whose files are in a directory, and whose volumes are on its file system or not."""

    channels = SimpleNamespace(hosts=(SimpleNamespace(host="192.0.2.1"),))

    def __init__(self, volumes_root):
        self._volumes_root = volumes_root

    async def read_compose_file(self, node, path, bytes_max, *, is_mounted):
        """Read as the node does."""
        root = self._volumes_root if is_mounted else None
        return SimpleNamespace(file=await asyncio.to_thread(read_host_file, path, bytes_max, root))

    async def list_nodes(self):
        """None is this host."""
        return SimpleNamespace(nodes=())

    async def list_users(self):
        """The caller is no tenant."""
        return SimpleNamespace(users=())

    async def locate_directories(self, project, claims=(), dry_run=False, server_directories=()):
        """Grant every claim."""
        locations = tuple(DirectoryReport("n1", is_in_place=True) for _ in claims)
        mirrors = tuple(DirectoryReport(mirror=MirrorState()) for _ in server_directories)
        return LocateDirectoriesResponse(locations=locations, server_directories=mirrors)


def write_files(directory, files):
    """Fill a directory, and return its path."""
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return str(directory)


async def resolve(tmp_path, *, has_checkout, volumes_root, warn=len):
    """Return the server's directory, and what an import makes of the project."""
    there = await asyncio.to_thread(write_files, tmp_path / "server", SERVER)
    here = await asyncio.to_thread(write_files, tmp_path / "laptop", CHECKOUT)
    client = FakeCluster(volumes_root)
    running = ComposeProject("shop", "n1", there, (f"{there}/up/compose.yaml",), (), ("web",))
    node_files = NodeFiles(client, "n1")
    if has_checkout:
        selection = FileSelection(project_directory=here)
        files = await asyncio.to_thread(ProjectFiles.on_this_host, selection, {})
    else:
        arguments = (running, node_files, FileSelection(), {"LEVEL": "of the laptop"})
        files = await asyncio.to_thread(ProjectFiles.on_node, *arguments)
    loaded = await asyncio.to_thread(files.load, running.services)
    output = SimpleNamespace(warn=warn, err=io.StringIO(), is_color=False)
    checkout = here if has_checkout else None
    return there, await resolve_local_paths(client, output, loaded, checkout, running, node_files)


@pytest.mark.parametrize("has_checkout", [True, False])
async def test_written_paths_stay_in_place_and_a_read_only_directory_stays_the_servers(
    tmp_path, has_checkout
):
    """A read-only directory around a written one is one volume with it."""
    there, paths = await resolve(tmp_path, has_checkout=has_checkout, volumes_root=str(tmp_path))
    assert {claim.volume.key: claim.path for claim in paths.claims} == {
        f"./{name}": f"{there}/{name}" for name in ("app.ini", "data", "etc")
    }
    assert find_mount(paths.project, "/conf").server_directory.path == f"{there}/conf"
    container = paths.project.services[0].task.container
    assert [variable.value for variable in container.environment] == ["1"]
    mounts = {mount.target: mount for mount in container.mounts}
    assert (mounts["/state"].source, mounts["/state"].volume.subpath) == ("./etc", "state")
    assert mounts["/app.ini"].files_digest  # else the next `dray up` would replace the container
    assert not any(mount.kind is MountKind.BIND for mount in container.mounts)


async def test_a_read_only_directory_with_links_that_lead_out_of_it_stays_the_servers(tmp_path):
    """Like certbot's `live`. As a volume, it would turn a directory around it into a copy."""
    await asyncio.to_thread(write_files, tmp_path / "server", SERVER)
    await asyncio.to_thread((tmp_path / "server/conf/link").symlink_to, "../app.ini")
    there, paths = await resolve(tmp_path, has_checkout=False, volumes_root="/")
    assert find_mount(paths.project, "/conf").server_directory.path == f"{there}/conf"


@pytest.mark.parametrize("checkout", ["laptop", "server", "clone"])
async def test_a_file_that_cannot_be_linked_stays_writable_on_its_node(tmp_path, checkout):
    """A copy would lack the last writes; later deployments keep the mount, from any checkout."""
    there, paths = await resolve(tmp_path, has_checkout=False, volumes_root="/proc")
    imported = find_mount(paths.project, "/app.ini")
    assert (imported.kind, imported.source) == (MountKind.BIND, f"{there}/app.ini")
    assert not imported.read_only

    async def deploy(mount):
        text = f"name: shop\nservices: {{web: {{image: web, volumes: ['{mount}']}}}}"
        here = await asyncio.to_thread(write_files, tmp_path / checkout, {"compose.yaml": text})
        selection = FileSelection(project_directory=here)
        files = await asyncio.to_thread(ProjectFiles.on_this_host, selection, {})
        loaded, _ = await resolve_local_mounts(
            FakeCluster("/proc"),
            SimpleNamespace(warn=lambda _: None, err=io.StringIO(), is_color=False),
            [],
            await asyncio.to_thread(files.load, ("web",)),
            paths.project,
            here,
            frozenset({"web"}),
            is_recreated=False,
            options=DeployOptions(),
        )
        return loaded

    loaded = await deploy("./app.ini:/app.ini")
    assert not loaded.refusals
    assert find_mount(loaded.project, "/app.ini") == imported
    if checkout != "clone":  # which lacks the file
        loaded = await deploy("./app.ini:/app.ini:ro")
        assert [config.content for config in loaded.project.configs] == [b"a=1"]


def find_mount(project, target):
    """Return a mount of the only service."""
    (service,) = project.services
    return next(mount for mount in service.task.container.mounts if mount.target == target)


@pytest.mark.parametrize("can_be_linked", [True, False])
async def test_a_writable_mount_stays_writable_or_the_import_is_refused(tmp_path, can_be_linked):
    """The container writes to `./conf`, which the file mounts read-only: a difference."""
    root = str(tmp_path) if can_be_linked else "/proc"
    lines = []
    there, paths = await resolve(tmp_path, has_checkout=False, volumes_root=root, warn=lines.append)
    assert any("app.ini" in line and "same mount" in line for line in lines) is not can_be_linked
    mounts = tuple(Mount(MountKind.BIND, f"{there}/{n}", f"/{n}") for n in ("app.ini", "conf"))
    setup = ComposeSetup("web", f"sha256:{'a' * 64}", mounts=mounts)
    container = ComposeContainer("id", "shop-web-1", "web", 1, True, True, setup=setup)
    plan = plan_takeover(paths.project, [container], (), paths.claims, 5.0)
    copies = "\n".join(text for text in plan.differences if "writes to it will fail" in text)
    assert ("/app.ini" in copies, "/conf " in copies) == (False, True)
    assert f"{there}/app.ini" in plan.services[0].data


def test_a_container_of_an_image_that_compose_has_built_is_not_composes():
    """It has the project's label from its image."""
    labels = {"com.docker.compose.project": "shop", "com.docker.compose.service": "web"}
    composed = {**labels, "com.docker.compose.oneoff": "False"}
    entries = [{"Labels": labels, "State": "running"}, {"Labels": composed, "State": "exited"}]
    assert summarize_projects(entries) == [ComposeProject("shop", services=("web",))]


async def test_the_plan_of_an_import_lists_each_local_path_with_its_place(tmp_path):
    """Also those that are only read, and none twice."""
    there, paths = await resolve(tmp_path, has_checkout=False, volumes_root=str(tmp_path))
    setup = ComposeSetup(
        "web", f"sha256:{'a' * 64}", mounts=(Mount(MountKind.BIND, f"{there}/data", "/data"),)
    )
    container = ComposeContainer("id", "shop-web-1", "web", 1, True, True, setup=setup)
    plan = plan_takeover(paths.project, [container], (), paths.claims, 5.0)
    response = StartTakeoverResponse(services=tuple(plan.services))
    view = TakeoverPlanView(ComposeProject("shop", "n1", there), response, paths.mounts)
    assert view.table().rows[0][3] == (
        "./app.ini (volume), ./conf (server), ./data (volume), ./etc (volume), ./etc/state (volume)"
    )


@pytest.mark.parametrize("has_checkout", [True, False])
async def test_a_secret_has_the_owner_and_mode_of_the_servers_file(
    tmp_path, monkeypatch, has_checkout
):
    """Neither the checkout's file nor the service's user changes what the container has."""
    text = "name: shop\nservices: {web: {image: web, user: '4321', secrets: [key]}}\n"
    for files in (SERVER, CHECKOUT):
        monkeypatch.setitem(files, "compose.yaml", text + "secrets: {key: {file: app.ini}}")
    await asyncio.to_thread(write_files, tmp_path / "server", SERVER)
    await asyncio.to_thread((tmp_path / "server/app.ini").chmod, 0o640)
    _, paths = await resolve(tmp_path, has_checkout=has_checkout, volumes_root=str(tmp_path))
    (mount,) = paths.project.services[0].task.container.secrets
    assert (mount.uid, mount.mode) == (str(os.getuid()), 0o440)
