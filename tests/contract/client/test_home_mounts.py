"""A deployment from another computer sends nothing of the home directory but the checkout."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from dray.compose.mounts.mount_plan import ClusterFacts
from dray.deploy import local_files
from dray.deploy.home_paths import is_private_path
from tests.contract.client.commands import run_command
from tests.contract.client.directory_nodes import two_nodes
from tests.support.builders import node_id

REFUSAL = "is not sent to the cluster"


@pytest.fixture
def home(tmp_path: Path, monkeypatch) -> Path:
    """A home directory under git, with a key, a monorepo and a project without git."""
    home = tmp_path / "ann"
    for name in (".git/HEAD", ".ssh/id", "repo/.git/HEAD", "repo/shared/a", "other/conf/a"):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text("mock")
    for directory in (home / "repo/shop", home / "plain", tmp_path / "disk/shop"):
        directory.mkdir(parents=True)
    (home / "repo/shop/keys").symlink_to(home / ".ssh")
    (home / "repo/shop/disk").symlink_to(tmp_path / "disk")
    (home / ".aws").symlink_to(tmp_path / "disk")
    (home / "linked").symlink_to(tmp_path / "disk/shop")
    monkeypatch.setenv("HOME", str(home))
    return home


@pytest.mark.parametrize(
    ("project", "private", "sent"),
    [
        (
            "repo/shop",
            [".ssh", ".ssh/id", ".aws", "other", "", "..", "repo/shop/keys", "repo/shop/keys/id"],
            ["repo", "repo/shared", "repo/shop/conf", "repo/shop/disk", "../disk"],
        ),
        ("plain", [".ssh", "repo/shared", "plain-2"], ["plain", "plain/.env"]),
        ("linked", [".ssh"], ["linked/conf"]),
        ("../disk/shop", [".ssh", "other"], ["../disk"]),
        ("", [".ssh", ""], ["other/conf"]),
    ],
)
def test_only_the_checkout_is_sent_of_a_home_directory(home, project, private, sent):
    """Wherever the checkout is, and whichever way links lead."""
    directories = [os.path.normpath(home / project)]
    for name in (*private, *sent):
        path = os.path.normpath(home / name)
        assert is_private_path(path, str(home), directories) == (name in private), name


@pytest.fixture
def up(home, monkeypatch):
    """Deploy `repo/shop`, from another computer unless `node` has the identifiers of one."""

    async def deploy(rig, *mounts, status=0, node=(), services=(), **top):
        monkeypatch.setattr(
            local_files, "_read_cluster_facts", lambda _, old, **__: ClusterFacts(old, node)
        )
        web = {"image": "web", "volumes": mounts, "secrets": [*top.get("secrets", ())]}
        web["configs"] = [*top.get("configs", ())]
        content = {"services": {"web": web, "db": {"image": "db"}}, **top}
        await rig.write({"ann/repo/shop/compose.yaml": json.dumps(content)})
        file = str(home / "repo/shop/compose.yaml")
        environment = (("HOME", str(home)),)
        words = ("up", "-d", "-f", file, *services)
        result, _, messages = await run_command(rig.made, *words, environment=environment)
        assert result == status, messages
        return messages

    return deploy


async def test_a_mount_from_the_home_directory_is_refused(tmp_path, home, up):
    """As a copy, a tree or a volume. A secret, an included file's own path and a node may."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({f"ann/large/{number}": "" for number in range(101)})
        sources = ("~/.ssh:/k:ro", "${HOME}/.ssh/id:/k:ro", "../../.ssh:/k", "./keys:/k:ro")
        for mount in (*sources, "~/large:/k:ro"):
            messages = await up(rig, mount, status=1)
            assert REFUSAL in messages
            assert "services.web.volumes[0]" in messages
        messages = await up(rig, status=1, configs={"key": {"file": "~/.ssh/id"}})
        assert (REFUSAL in messages, "configs.key.file" in messages) == (True, True)
        assert not (await client.list_projects()).projects

        await up(rig, "~/.ssh:/k:ro", services=["db"])
        spec = (await client.get_project("shop")).spec
        assert (spec.configs, spec.secrets) == ((), ())

        included = {"services": {"other": {"image": "web", "volumes": ["./conf:/c:ro"]}}}
        await rig.write({"ann/other/compose.yaml": json.dumps(included)})
        secrets, include = {"key": {"file": "~/.ssh/id"}}, ["../../other/compose.yaml"]
        await up(rig, configs={"own": {"file": "../shared/a"}})
        await up(rig, "../shared:/s:ro", "~/absent:/a", secrets=secrets, include=include)
        await up(rig, "~/.ssh:/k:ro", node=("n1", node_id(1), "192.0.2.1"), configs=secrets)


async def test_a_volume_that_exists_stays_but_gets_no_files_from_the_home(tmp_path, up):
    """Refusing it would make the user change its path, and so start with an empty volume."""
    async with two_nodes(tmp_path) as (rig, client):
        await up(rig, "~/data:/data")
        before = (await client.get_project("shop")).spec
        await rig.write({"ann/data/private": "mock"})
        for mount in ("~/data:/data", "~/data/private:/data"):
            assert "not sent" in await up(rig, mount)
            assert (await client.get_project("shop")).spec.volumes == before.volumes
