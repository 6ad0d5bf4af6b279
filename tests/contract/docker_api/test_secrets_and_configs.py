"""Secrets and configs that the docker CLI creates and changes reach their services."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from tests.contract.client.rig import cluster
from tests.contract.docker_api.docker_cli import run_docker
from tests.contract.docker_api.http_calls import call_api
from tests.contract.docker_api.in_process_server import serving
from tests.support.fakes.recording_engine import EngineDouble

STACK = """
version: "3.8"
services:
  web: {image: "web:1", configs: [site], secrets: [pw]}
  worker: {image: "worker:1"}
configs:
  site: {file: ./site, template_driver: golang}
secrets:
  pw: {file: ./pw}
"""


async def test_a_changed_stack_secret_replaces_only_tasks_that_mount_it(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """The template is accepted, and a new secret replaces only the tasks that mount it."""
    await asyncio.to_thread((tmp_path / "stack.yaml").write_text, STACK)
    await asyncio.to_thread((tmp_path / "site").write_text, '{{.Task.Slot}} {{secret "pw"}}')
    deploy = ("stack", "deploy", "--resolve-image=never", "-c", f"{tmp_path}/stack.yaml", "shop")
    async with (
        cluster() as made,
        serving(listener, engine, [made.first.address]) as path,
        made.client() as client,
    ):
        for password, restarts in (("old", 0), ("old", 0), ("new", 1)):
            await asyncio.to_thread((tmp_path / "pw").write_text, password)
            code, _, errors = await run_docker(path, tmp_path, *deploy)
            assert code == 0, errors
            web, worker = (service.record for service in (await client.list_services()).services)
            assert web.spec.task.container.placeholders
            assert (web.spec.task.force, web.revision) == (restarts, restarts + 1)
            assert worker.revision == 1


@pytest.mark.parametrize("kind", ["secrets", "configs"])
async def test_an_update_of_a_standalone_secret_or_config_changes_only_labels(
    kind: str, listener: socket.socket, engine: EngineDouble
) -> None:
    """As in Swarm, the data may be left out or repeated."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await call_api(path, "POST", f"/{kind}/create", {"Name": "pw", "Data": "aHVzaA=="})
        contents = made.first.mirror.snapshot.projects["no-stack"].contents
        for changes, expected_status, labels in (
            ({"Labels": {"a": "1"}}, 200, {"a": "1"}),
            ({"Labels": {"a": "2"}, "Data": "aHVzaA=="}, 200, {"a": "2"}),
            ({"Data": "b3RoZXI="}, 400, {"a": "2"}),
            ({"Name": "other"}, 400, {"a": "2"}),
            ({"Templating": {"Name": "jinja"}}, 400, {"a": "2"}),
        ):
            version = (await call_api(path, "GET", f"/{kind}/pw"))[1]["Version"]["Index"]
            uri = f"/{kind}/pw/update?version={version}"
            status, _ = await call_api(path, "POST", uri, {"Name": "pw"} | changes)
            spec = (await call_api(path, "GET", f"/{kind}/pw"))[1]["Spec"]
            assert (status, spec["Labels"]) == (expected_status, labels), changes
        assert made.first.mirror.snapshot.projects["no-stack"].contents == contents
