"""A directory that is entered through a symbolic link does not become a second project."""

import asyncio

from dray.cli.app import main
from tests.contract.client.rig import cluster


async def test_a_link_to_a_deployed_directory_needs_a_name(tmp_path, monkeypatch, capsys):
    """The link's name would give the same files a project with empty volumes."""

    def make_directories():
        (tmp_path / "shop").mkdir()
        (tmp_path / "shop/compose.yaml").write_text("services: {web: {image: web}}")
        (tmp_path / "current").symlink_to("shop")

    await asyncio.to_thread(make_directories)
    await asyncio.to_thread(monkeypatch.chdir, tmp_path / "shop")
    async with cluster(1) as made, made.client() as client:

        async def deploy(entered, *flags):
            environment = {"DRAY_HOST": str(made.first.address), "HOME": str(tmp_path)}
            environment["PWD"] = str(tmp_path / entered)
            return await asyncio.to_thread(main, ["up", "-d", *flags], environment)

        assert await deploy("shop") == 0
        assert await deploy("current") == 1
        assert "name: shop" in capsys.readouterr().err
        assert [project.name for project in (await client.list_projects()).projects] == ["shop"]
        assert await deploy("current", "-p", "current") == 0
        assert await deploy("current") == 0
