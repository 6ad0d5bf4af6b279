"""`docker` and its Python package look at a cluster through `dray docker-api`, unchanged."""

from __future__ import annotations

import asyncio
import signal
from contextlib import closing
from pathlib import Path
from typing import Any

import docker
import docker.errors
import pytest

from dray.model import Availability
from tests.integration.cli import docker_api_processes
from tests.integration.cli.docker_api_processes import DRAY, served
from tests.lab.wait import until_in_thread
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.servers.scheduler import Schedulers

schedulers = docker_api_processes.schedulers


def columns(text: str, *numbers: int) -> list[list[str]]:
    """Return columns of a table without its head."""
    return [[line.split()[number] for number in numbers] for line in text.splitlines()[1:]]


async def test_docker_shows_a_project_as_a_stack(schedulers: Schedulers, tmp_path: Path) -> None:
    """A project is a stack, its services and tasks are there, and this machine is a node."""
    async with served(schedulers, tmp_path) as made:
        await made.run(*DRAY, "up", "-p", "shop", "--timeout", "45s")
        assert columns(await made.run("docker", "stack", "ls"), 0, 1) == [["shop", "2"]]
        services = await made.run("docker", "service", "ls")
        assert columns(services, 1, 2, 3) == [
            ["shop_agent", "global", "3/3"],
            ["shop_web", "replicated", "3/3"],
        ]
        names = ("--format", "{{.Name}} {{.Node}} {{.CurrentState}}")
        tasks = (await made.run("docker", "stack", "ps", "shop", *names)).splitlines()
        assert len(tasks) == 6
        assert all(" Running " in line for line in tasks)
        nodes = await made.run("docker", "node", "ls", "--format", "{{.Self}} {{.Hostname}}")
        assert nodes.splitlines() == ["true n1", "false n2", "false n3"]
        shown = await made.run("docker", "service", "inspect", "--pretty", "shop_web")
        assert "PublishedPort = 8080" in shown
        assert "shop_default" in await made.run("docker", "network", "ls")
        assert "shop_pw" in await made.run("docker", "secret", "ls")
        code, text = await made.told("docker", "service", "ps", "nothing")
        assert (code, text) == (1, "no such service: nothing\n")


async def test_the_docker_sdk_lists_cluster_objects(schedulers: Schedulers, tmp_path: Path) -> None:
    """`docker.from_env()` finds services, tasks, nodes, secrets and the engine's own things."""

    def look(environment: dict[str, str]) -> None:
        with closing(docker.DockerClient(environment["DOCKER_HOST"])) as client:
            assert client.info()["Swarm"]["ControlAvailable"]
            (web,) = client.services.list(filters={"label": "traefik.enable=true"})
            assert web.name == "shop_web"
            assert {task["Status"]["State"] for task in web.tasks()} == {"running"}
            assert len(client.nodes.list()) == 3
            assert [secret.name for secret in client.secrets.list()] == ["shop_pw"]
            scopes = {network.attrs["Scope"] for network in client.networks.list()}
            assert scopes == {"local", "swarm"}
            assert client.containers.list() == []
            with pytest.raises(docker.errors.NotFound):
                client.services.get("nothing")

    async with served(schedulers, tmp_path) as made:
        await made.run(*DRAY, "up", "-p", "shop", "--timeout", "45s")
        await asyncio.to_thread(look, made.environment)


async def test_a_stack_is_deployed_changed_and_removed(
    schedulers: Schedulers, tmp_path: Path
) -> None:
    """`docker stack deploy` makes the project that `dray up` would, and either goes on with it."""
    # Docker 20.10 has no --detach here; newer ones remark that it is missing.
    stack = ("docker", "stack", "deploy", "--resolve-image", "never", "-c", "compose.yaml")
    shown = "{{.Spec.TaskTemplate.ContainerSpec.Image}}"
    image = ("docker", "service", "inspect", "blog_web", "--format", shown)
    async with served(schedulers, tmp_path) as made:
        for _ in range(2):  # the second time while the first one's tasks are ending
            made_now = (await made.run(*stack, "blog")).splitlines()
            assert "Creating service blog_web" in made_now
            again = (await made.run(*stack, "blog")).splitlines()
            assert next(line for line in again if "--detach" not in line).startswith(
                "Updating service"
            )
            plan = await made.run(*DRAY, "up", "-p", "blog", "--dry-run")
            assert "blog/web unchanged" in plan
            assert "blog/agent unchanged" in plan

            await made.run("docker", "service", "scale", "-d", "blog_web=2")
            await made.run("docker", "service", "update", "-d", "--image", "web:2", "blog_web")
            assert await made.run(*image) == "web:2\n"
            (web,) = (await made.client.list_services("blog")).services[1:]
            assert web.record.spec.mode.replicas == 2
            await made.run("docker", "service", "rollback", "-d", "blog_web")
            assert await made.run(*image) == "web:1\n"

            gone = (await made.run("docker", "stack", "rm", "blog")).splitlines()
            assert "Removing secret blog_pw" in gone
            assert "Removing network blog_default" in gone
            assert columns(await made.run("docker", "service", "ls"), 1) == []


async def test_standalone_objects_are_created_and_protected_while_in_use(
    schedulers: Schedulers, tmp_path: Path
) -> None:
    """Networks, secrets and services are made one by one, and refused to go while in use."""
    async with served(schedulers, tmp_path) as made:
        await made.run("docker", "network", "create", "-d", "overlay", "net")
        await made.run("docker", "secret", "create", "tok", "compose.yaml")
        await made.run("docker", "config", "create", "conf", "compose.yaml")
        words = (
            "--name",
            "api",
            "--network",
            "net",
            "--secret",
            "tok",
            "--config",
            "conf",
            "api:1",
        )
        await made.run("docker", "service", "create", "-d", "--no-resolve-image", *words)
        (api,) = (await made.client.list_services()).services
        assert [each.network for each in api.record.spec.task.networks] == ["net"]
        for kind, name in (("network", "net"), ("secret", "tok"), ("config", "conf")):
            code, text = await made.told("docker", kind, "rm", name)
            assert (code, "in use" in text) == (1, True), text
        code, text = await made.told("docker", "service", "create", "-d", *words)
        assert (code, "already exists" in text) == (1, True), text
        await made.run("docker", "service", "rm", "api")
        for kind, name in (("network", "net"), ("secret", "tok"), ("config", "conf")):
            await made.run("docker", kind, "rm", name)
        await made.run(
            "docker", "node", "update", "--availability", "drain", "--label-add", "a=b", "n2"
        )
        node = (await made.client.get_node("n2")).node
        assert node is not None
        assert node.record.availability is Availability.DRAIN
        assert node.record.labels == (("a", "b"),)


async def test_a_client_disconnect_ends_the_schedulers_log_stream(
    schedulers: Schedulers, tmp_path: Path
) -> None:
    """Ctrl-C in `docker service logs -f` ends the scheduler's call, too."""
    async with served(schedulers, tmp_path) as made:
        await made.run(*DRAY, "up", "-p", "shop", "--timeout", "45s")
        reader = await asyncio.create_subprocess_exec(
            *("docker", "service", "logs", "-f", "shop_web"), env=made.environment
        )
        await until_in_thread(lambda: any(node.log_relays for node in made.nodes), HANG_TIMEOUT_S)
        assert not await asyncio.to_thread(calls, schedulers, "StreamLogs")
        reader.send_signal(signal.SIGINT)
        await reader.wait()
        await until_in_thread(lambda: len(calls(schedulers, "StreamLogs")) == 1, HANG_TIMEOUT_S)


def calls(schedulers: Schedulers, method: str) -> list[dict[str, Any]]:
    """Return the calls that have ended."""
    return [
        line for each in schedulers.all for line in each.told("call") if line["method"] == method
    ]
