"""Each supported docker CLI updates and rolls back services on a real scheduler and etcd."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from tests.integration.cli.docker_api_processes import Served, schedulers, served
from tests.lab import upstream
from tests.support.servers.scheduler import Schedulers

__all__ = ["schedulers"]


async def inspect(api: Served, cli: str) -> tuple[str, str | None]:
    """Return the image and the update state of the service `web`."""
    (service,) = json.loads(await api.run(cli, "service", "inspect", "web"))
    image = service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    return image, service.get("UpdateStatus", {}).get("State")


async def wait_for_state(api: Served, cli: str, image: str, state: str) -> None:
    """Wait for the leader: the CLI returns after a monitoring period of its own."""
    async with asyncio.timeout(30):
        while await inspect(api, cli) != (image, state):
            await asyncio.sleep(0.2)


def get_task_ids(api: Served) -> set[str]:
    """Return the tasks that the nodes run."""
    return {task_id for node in api.nodes for task_id in node.tasks}


@pytest.mark.parametrize("release", ["system", "docker-cli-28", "docker-29"])
async def test_each_docker_cli_updates_and_rolls_back_services(
    release: str, schedulers: Schedulers, tmp_path: Path
) -> None:
    """Every command returns, and a spec that was rolled back is not deployed again."""
    cli = "/usr/bin/docker"
    if release != "system":
        cli = str(await asyncio.to_thread(upstream.build, release) / "docker")
    update = (cli, "service", "update", "--quiet", "--no-resolve-image")
    async with served(schedulers, tmp_path) as api:
        for node in api.nodes:
            node.failing_images.add("web:bad")
        await api.run(
            *(cli, "service", "create", "--quiet", "--no-resolve-image", "--name", "web"),
            *("--replicas", "2", "--update-failure-action", "rollback"),
            *("--update-monitor", "1s", "--rollback-monitor", "1s", "web:1"),
        )
        await api.run(*update, "--image", "web:2", "web")
        await wait_for_state(api, cli, "web:2", "completed")

        await api.run(*update, "--image", "web:bad", "web")
        await wait_for_state(api, cli, "web:2", "rollback_completed")
        healthy = get_task_ids(api)
        await api.run(*update, "--label-add", "a=b", "web")
        await api.run(*update, "--restart-delay", "7s", "web")
        assert await inspect(api, cli) == ("web:2", None)
        assert get_task_ids(api) == healthy

        await api.run(*update, "--force", "--image", "web:bad", "web")
        await wait_for_state(api, cli, "web:2", "rollback_completed")
        healthy = get_task_ids(api)
        await api.run(cli, "service", "scale", "web=3")
        assert (await inspect(api, cli))[0] == "web:2"
        assert get_task_ids(api) > healthy

        await api.run(*update, "--image", "web:3", "web")
        await wait_for_state(api, cli, "web:3", "completed")
        await api.run(cli, "service", "rollback", "--quiet", "web")
        await wait_for_state(api, cli, "web:2", "rollback_completed")
