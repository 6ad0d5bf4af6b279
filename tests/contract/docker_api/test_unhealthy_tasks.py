"""Services of the Docker API keep Swarm's treatment of unhealthy tasks."""

from __future__ import annotations

from dray.model import UnhealthyAction
from tests.contract.client.rig import cluster, project_of
from tests.contract.docker_api.docker_cli import run_docker
from tests.contract.docker_api.in_process_server import serving
from tests.support.builders import a_service

OPTIONS = ("--detach", "--no-resolve-image")


async def test_only_docker_api_services_restart_unhealthy_tasks_at_once(listener, engine, tmp_path):
    """An update changes the setting of neither kind of service."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        async with made.client() as client:
            await client.apply_project(project_of(a_service()))
        stack = ("--label", "com.docker.stack.namespace=shop")
        for words in (
            ("create", *OPTIONS, *stack, "--name", "shop_api", "api:1"),
            ("update", *OPTIONS, "--env-add", "A=1", "shop_api"),
            ("update", *OPTIONS, "--env-add", "A=1", "shop_web"),
        ):
            code, _, err = await run_docker(path, tmp_path, "service", *words)
            assert code == 0, err
        async with made.client() as client:
            services = (await client.list_services("shop")).services
    actions = {item.record.spec.name: item.record.spec_entry.on_unhealthy for item in services}
    assert actions == {"api": UnhealthyAction.RESTART_AT_ONCE, "web": None}
