"""Runs `dray` commands against the in-process cluster."""

from __future__ import annotations

import asyncio
import io
import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from dray.cli.app import main
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode, exit_code_of
from dray.cli.base.settings import CliSettings
from dray.cli.parser.builder import build_parser, import_command
from dray.errors import DrayError
from dray.views import WaitOutcome, WaitResult
from tests.contract.client.rig import Cluster, cluster, running, with_nodes
from tests.support.builders import a_slot, a_task, node_id


async def run_command(made: Cluster, *words: str, out=None, environment=()) -> tuple[int, str, str]:
    """Return the exit status and both outputs of a command."""
    out, err = out or io.StringIO(), io.StringIO()

    def run() -> int:
        given = build_parser().parse_args(words)
        settings = CliSettings(hosts=(made.first.address,), environment=environment)
        context = Context(settings, out, err)
        try:
            with context.print_warnings():
                status: int = import_command(given.verb).run(given, context)
        except DrayError as error:
            print(error, file=err)
            return exit_code_of(error)
        return status

    status = await asyncio.to_thread(run)
    return status, out.getvalue(), err.getvalue()


async def converge_at_once(*_) -> WaitResult:
    """Stand in for `wait_for_result` in a cluster without a planner."""
    return WaitResult(WaitOutcome.CONVERGED)


async def dray(made: Cluster, *words: str) -> tuple[int, str]:
    """Run the command line as its users do; return its status and what it said."""
    command = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "dray.cli", *words),
        env={**os.environ, "DRAY_HOST": str(made.first.address)},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await command.communicate()
    assert command.returncode is not None
    return command.returncode, output.decode()


OLD_DIGEST, NEW_DIGEST = "sha256:" + "1" * 64, "sha256:" + "2" * 64


async def run(made, directory, *words):
    """Run a command against the cluster, and return its exit code."""
    environment = {"DRAY_HOST": str(made.first.address), "HOME": str(directory)}
    return await asyncio.to_thread(main, list(words), environment)


async def up(made, directory, service, *flags):
    """Deploy one service from a directory, and return the project that the cluster has stored."""
    file = directory / "compose.yaml"
    await asyncio.to_thread(file.write_text, f"name: shop\nservices:\n  web: {service}\n")
    assert await run(made, directory, "up", "-d", "-f", str(file), *flags) == ExitCode.CONVERGED
    async with made.client() as client:
        return (await client.get_project("shop")).spec


@asynccontextmanager
async def deployed_project(directory: Path, count: int) -> AsyncIterator[Cluster]:
    """Yield a cluster that runs the Compose file which this writes, with some services."""
    names = ["web", *(f"worker{number}" for number in range(1, count))]
    services = {name: {"image": "web:1"} for name in names}
    services["web"] |= {"ports": ["8080:80"], "volumes": ["data:/data"]}
    text = json.dumps({"name": "shop", "services": services, "volumes": {"data": {}}})
    await asyncio.to_thread((directory / "compose.yaml").write_text, text)
    tasks = [a_task(number, a_slot(1, name)) for number, name in enumerate(sorted(names), start=1)]
    async with cluster() as made:
        await with_nodes(made, 1)
        status, _, err = await run_command(made, "up", "-d")
        assert status == 0, err
        await made.assign({1: tasks})
        made.report(*map(running, tasks))
        made.lead()
        made.first.relays.scripts = {node_id(1): []}
        yield made
