"""One commit is the same deployment from CI, from a Mac, and from a Windows drive under WSL."""

from __future__ import annotations

import asyncio
import stat

import pytest

from dray.deploy import local_files
from dray.deploy.directories import scan
from dray.node.volumes.local.store import VersionStore
from tests.contract.client.commands import run_command
from tests.contract.client.directory_nodes import COMPOSE, two_nodes
from tests.contract.client.rig import cluster, with_nodes

MOUNTS = "./etc:/conf:ro, ./tree:/tree:ro, ./one/key:/key:ro"
READ_ONLY_COMPOSE = COMPOSE.replace("'./conf:/conf'", MOUNTS)
FILES = {"my.cnf": "[mysqld]", "key": "k", "run": "#!/bin/sh", "env.sh": "#!/bin/sh", "job": "true"}
MODES = {"my.cnf": 0o644, "key": 0o600, "run": 0o755, "env.sh": 0o644, "job": 0o755}
LITTER = (".DS_Store", "._my.cnf", "Thumbs.db", "key:Zone.Identifier", ".directory", ".Trashes/a")


async def write_checkout(rig):
    """Write small copies, a tree and a single file."""
    files = {f"{top}/{name}": text for top in ("etc", "tree") for name, text in FILES.items()}
    files |= {"compose.yaml": READ_ONLY_COMPOSE, "one/key": "k", "tree/big": "x" * 600_000}
    await rig.write({f"laptop/{name}": text for name, text in files.items()})
    await set_modes(rig)


async def add_litter(rig):
    """Do what file managers do."""
    await rig.write({f"laptop/{top}/{name}": "x" for top in ("etc", "tree") for name in LITTER})
    (rig.root / "laptop/etc/.directory").chmod(0o600)  # its copy is a secret


async def set_modes(rig, uniform_mode=0):
    """Give the checkout the modes of git, or one mode for everything."""

    def chmod():
        for path in (rig.root / "laptop", *(rig.root / "laptop").rglob("*")):
            path.chmod(uniform_mode or (0o755 if path.is_dir() else MODES.get(path.name, 0o644)))

    await asyncio.to_thread(chmod)


async def deploy(rig, client, *flags):
    """Return the service's record after `dray up`."""
    status, messages = await rig.up(*flags)
    assert status == 0, messages
    return (await client.get_service("shop", "web")).service.record


async def read_modes(rig, record):
    """Return the modes of the service's copies, and of its tree's files, by their names."""
    container = record.spec.task.container
    files = (file for file in (*container.configs, *container.secrets) if file.target != "/key")
    copies = {file.target.removeprefix("/conf/"): file.mode for file in files}
    [digest] = (mount.files_digest for mount in container.mounts if mount.files_digest)
    stores = (VersionStore(rig.root / name, "shop") for name in ("n1", "n2"))
    manifest = await asyncio.to_thread(
        next, filter(None, (s.read_manifest(digest) for s in stores))
    )
    return copies, {e.path: e.mode for e in manifest.entries if e.path not in ("", "big")}


def as_copies(modes):
    """Return the modes that read-only copies of these files have."""
    return {name: mode & 0o555 for name, mode in modes.items()}


@pytest.mark.parametrize("uniform_mode", [0o777, 0o700])
async def test_litter_and_missing_modes_change_nothing_even_beside_an_edit(tmp_path, uniform_mode):
    """A private file stays a secret, and no guess replaces a deployed mode."""
    async with two_nodes(tmp_path) as (rig, client):
        await write_checkout(rig)
        first = await deploy(rig, client)
        await add_litter(rig)
        assert await deploy(rig, client) == first
        await set_modes(rig, uniform_mode)
        assert await deploy(rig, client) == first
        await rig.write({"laptop/etc/key": "new", "laptop/tree/key": "new"})
        edited = await deploy(rig, client, "--force-recreate")
        assert edited.spec.task.container.mounts != first.spec.task.container.mounts
        assert edited.spec.task.container.secrets == first.spec.task.container.secrets
        assert await read_modes(rig, edited) == (as_copies(MODES), MODES)
        await set_modes(rig)
        assert await deploy(rig, client) == edited
        (tmp_path / "laptop/tree/env.sh").chmod(0o755)
        assert (await read_modes(rig, await deploy(rig, client)))[1]["env.sh"] == 0o755


async def test_new_files_of_a_checkout_without_modes_get_the_usual_ones(tmp_path):
    """Only programs are executable, and `dray up` says so once."""
    async with two_nodes(tmp_path) as (rig, client):
        await write_checkout(rig)
        await set_modes(rig, 0o777)
        assert "show mode 777" in (await rig.up())[1]
        assert "show mode 777" not in (await rig.up())[1]
        usual = dict.fromkeys(MODES, 0o644) | {"run": 0o755, "env.sh": 0o755}
        assert await read_modes(rig, await deploy(rig, client)) == (as_copies(usual), usual)


@pytest.mark.parametrize("uniform_mode", [0, 0o777])
async def test_what_an_earlier_release_has_sent_stays_until_a_file_changes(
    tmp_path, uniform_mode, monkeypatch
):
    """That release sent litter, and the modes as the file system showed them."""
    async with two_nodes(tmp_path) as (rig, client):
        await write_checkout(rig)
        await add_litter(rig)
        if uniform_mode:
            await set_modes(rig, uniform_mode)
        with monkeypatch.context() as earlier:
            earlier.setattr(local_files, "is_litter", lambda _: False)
            earlier.setattr(local_files, "_check_modes", lambda *_: (0, 0))
            earlier.setattr(scan, "is_litter", lambda _: False)
            earlier.setattr(scan, "SHARED_WRITE_BITS", 0)
            first = await deploy(rig, client)
        assert all(set(LITTER) < set(modes) for modes in await read_modes(rig, first))
        assert await deploy(rig, client) == first
        await rig.write({"laptop/etc/.DS_Store": "y", "laptop/tree/.DS_Store": "y"})
        assert await deploy(rig, client, "--no-recreate") == first
        assert await deploy(rig, client) == first
        await rig.write({"laptop/etc/my.cnf": "new", "laptop/tree/my.cnf": "new"})
        copies, tree = await read_modes(rig, await deploy(rig, client))
        assert set(copies) == set(tree) == set(FILES)
        assert not tree["my.cnf"] & stat.S_IWOTH


@pytest.mark.parametrize("umask", [0o027, 0o077])
async def test_a_strict_umask_changes_no_mode_but_a_chmod_does(tmp_path, umask):
    """The sign is the mode of git's `HEAD`."""

    def apply_umask():
        for path in (rig.root / "laptop", *(rig.root / "laptop").rglob("*")):
            path.chmod(stat.S_IMODE(path.stat().st_mode) & ~umask)

    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"laptop/.git/HEAD": "ref: refs/heads/main"})
        await write_checkout(rig)
        first = await deploy(rig, client)
        await asyncio.to_thread(apply_umask)
        assert f"has umask {umask:03o}" in (await rig.up())[1]
        assert await deploy(rig, client) == first
        for top in ("etc", "tree"):
            (tmp_path / "laptop" / top / "env.sh").chmod(0o700)
        modes = MODES | {"env.sh": 0o700}
        assert await read_modes(rig, await deploy(rig, client)) == (as_copies(modes), modes)


async def test_another_repository_cannot_change_the_project_by_mistake(tmp_path, monkeypatch):
    """Both are deployed from a directory of the same name. Naming the project overrides it."""

    def clone(name):
        (tmp_path / name / ".git").mkdir(parents=True)
        (tmp_path / name / ".git/config").write_text(f'[remote "origin"]\nurl = git.test:a/{name}')
        (tmp_path / name / "docker").mkdir()
        image = f"web@sha256:{'1' * 64}"
        (tmp_path / name / "docker/compose.yaml").write_text(
            f"services: {{web: {{image: {image}}}}}"
        )
        monkeypatch.chdir(tmp_path / name / "docker")

    async with cluster() as made:
        await with_nodes(made, 1)
        await asyncio.to_thread(clone, "shop")
        assert (await run_command(made, "up", "-d"))[0] == 0
        assert "deployed from" not in (await run_command(made, "restart", "-d"))[2]
        await asyncio.to_thread(clone, "wiki")
        warning = "was deployed from git.test/a/shop, not from git.test/a/wiki"
        before = made.first.mirror.snapshot.projects["docker"]
        for words in ("restart -d", "stop -d", "rm -fv", "down -d", "down -dv"):
            result = await run_command(made, *words.split())
            assert (result[0], warning in result[2]) == (1, True), words
        for words in ("up -d", "compose up -d"):
            status, _, err = await run_command(made, *words.split())
            assert (status, "add `-p docker`" in err) == (1, True), words
        assert made.first.mirror.snapshot.projects["docker"] == before
        assert (await run_command(made, "up", "-d", "-p", "docker"))[0] == 0
        await asyncio.to_thread((tmp_path / "wiki/docker/staging.env").touch)
        other_files = ("up", "-d", "--env-file", "staging.env")
        status, _, err = await run_command(made, *other_files)
        assert (status, "not from compose.yaml with staging.env" in err) == (1, True)
        assert (await run_command(made, "down", "-dv", "-p", "docker"))[0] == 0
