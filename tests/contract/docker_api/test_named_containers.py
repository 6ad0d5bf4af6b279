"""`docker exec NAME` reaches the container with Compose's name on another node."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest

from dray.errors import Unavailable
from dray.views import ExecOutput
from tests.contract.client.rig import running
from tests.contract.docker_api.callers import SHOP, serve_caller
from tests.support.builders import a_slot, a_task, node_id


async def call(scene, line, body=None):
    """Return the status and the body of a response."""
    content = json.dumps(body).encode() if body else b""
    reader, writer = await asyncio.open_unix_connection(scene.path)
    head = f"{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {len(content)}"
    writer.write(f"{head}\r\n\r\n".encode() + content)
    head, _, rest = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    return int(head.split()[1]), rest


async def run_db_remotely(scene):
    """Let shop/db run on the other node."""
    await scene.admin.apply_project(SHOP)
    task = a_task(3, a_slot(1, "db"))
    await scene.made.assign({2: [task]})
    scene.made.report(replace(running(task), container_id="3" * 64))
    scene.made.lead()


@pytest.mark.parametrize(
    ("end", "exit_code"), [(ExecOutput(exit_code=7), 7), (Unavailable("lost"), 126)]
)
async def test_exec_gives_the_output_and_never_a_success_that_is_unknown(
    listener, engine, tmp_path, end, exit_code
) -> None:
    """Docker's client takes an exec without an exit code for a successful one."""
    async with serve_caller("admin", listener, engine, tmp_path) as scene:
        await run_db_remotely(scene)
        details = json.loads((await call(scene, "GET /v1.47/containers/shop-db-1/json"))[1])
        assert (details["Id"], details["Name"]) == ("3" * 64, "/shop-db-1")
        by_id = json.loads((await call(scene, f"GET /containers/{'3' * 12}/json"))[1])
        assert by_id["Id"] == details["Id"]
        relays = scene.made.first.relays
        relays.scripts[node_id(2)] = [ExecOutput(started=True), ExecOutput(stdout=b"rows"), end]
        assert (await call(scene, "POST /containers/shop-db-1/exec", {"Cmd": "dump"}))[0] == 400
        created = await call(
            scene, "POST /containers/shop-db-1/exec", {"Cmd": ["dump"], "User": "pg"}
        )
        path = f"/exec/{json.loads(created[1])['Id']}"
        assert (await call(scene, f"POST {path}/start"))[1].startswith(b"\1\0\0\0\0\0\0\4rows")
        assert (relays.opened[-1][1].exec.command, relays.opened[-1][1].exec.user) == (
            ("dump",),
            "pg",
        )
        assert json.loads((await call(scene, f"GET {path}/json"))[1])["ExitCode"] == exit_code
        assert (await call(scene, f"POST {path}/start"))[0] == 409


async def test_exec_needs_the_right_to_use_the_engine(listener, engine, tmp_path) -> None:
    """Otherwise the request is treated as any other one for the engine."""
    async with serve_caller("viewer", listener, engine, tmp_path) as scene:
        await run_db_remotely(scene)
        assert (await call(scene, "POST /containers/shop-db-1/exec", {"Cmd": ["id"]}))[0] == 403
