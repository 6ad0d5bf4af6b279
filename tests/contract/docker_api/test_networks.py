"""The docker CLI learns what is on a network of the cluster, and that subnets are not used."""

from __future__ import annotations

import json
import socket
from pathlib import Path

from tests.contract.client.rig import cluster, running, with_nodes
from tests.contract.docker_api.docker_cli import run_docker
from tests.contract.docker_api.http_calls import call_api
from tests.contract.docker_api.in_process_server import serving
from tests.support.builders import a_slot, a_task
from tests.support.fakes.recording_engine import EngineDouble


async def test_a_network_lists_its_tasks_and_refuses_or_ignores_a_subnet(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """A subnet is refused without a stack; in a stack, its services get a warning."""
    create = ("network", "create", "--driver=overlay", "--subnet=10.9.0.0/24")
    stack = "--label=com.docker.stack.namespace=shop"
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await with_nodes(made, 1)
        code, _, errors = await run_docker(path, tmp_path, *create, "back")
        assert (code, "leave out --subnet" in errors) == (1, True)
        assert (await call_api(path, "GET", "/networks/back"))[0] == 404

        assert (await run_docker(path, tmp_path, *create, stack, "shop_back"))[0] == 0
        words = ("service", "create", "--detach", "--no-resolve-image", stack, "--name=shop_web")
        code, _, errors = await run_docker(path, tmp_path, *words, "--network=shop_back", "web:1")
        assert (code, "not from the subnet 10.9.0.0/24" in errors) == (0, True)

        await made.assign({1: [a_task(1, a_slot(1))]})
        made.report(running(a_task(1)))
        made.lead()
        _, output, _ = await run_docker(
            path, tmp_path, "network", "inspect", "--verbose", "shop_back"
        )
    (task,) = json.loads(output)[0]["Services"]["shop_web"]["Tasks"]
    assert (task["EndpointIP"], task["Info"]) == ("10.192.2.2", {"Host IP": "10.0.0.1"})
