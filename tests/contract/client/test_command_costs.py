"""The common commands import few modules and make few calls. Nothing here measures time."""

from __future__ import annotations

import asyncio
import json
import os
import sys

import pytest

from dray.client import channels
from dray.views import ExecOutput
from tests.contract.client.commands import deployed_project, run_command
from tests.support.builders import node_id

# Runs the program, and prints the modules that were imported after the interpreter's start.
LIST_MODULES = """
import json, sys
given = set(sys.modules)
from dray.cli.__main__ import main
try:
    status = main()
except SystemExit as end:
    status = end.code
print(json.dumps([status, sorted(set(sys.modules) - given)]))
"""
# Other packages differ between versions, so they are named instead of counted.
GRPC = {"grpc", "grpc_health", "grpc_reflection", "grpc_tools", "typing_extensions"}
CLIENT = {"google", "lazy_loader", *GRPC}
COMPOSE = {"lazy_loader", "yaml"}
# A module costs about 0.5 ms. Before you raise a limit, see whether the command uses the new ones:
# `python -X importtime -m dray.cli COMMAND` shows who imports them.
OWN_MODULES_MAX = {
    "--help": (15, set()),
    "up --help": (35, set()),
    "completion bash": (150, set()),
    "completion names stop": (105, COMPOSE),
    "ps": (110, CLIENT),
    "status": (145, CLIENT),
    "logs web": (125, CLIENT | COMPOSE),
    "exec -T web true": (130, CLIENT | COMPOSE),
    "up": (225, CLIENT | COMPOSE),
    "run -d shop/web true": (145, CLIENT),
    "stop -d": (195, CLIENT | COMPOSE),
    "start -d": (195, CLIENT | COMPOSE),
    "restart -d": (230, CLIENT | COMPOSE),
}


@pytest.fixture(autouse=True)
def _empty_host(tmp_path, monkeypatch):
    """Work in a new directory, without a Docker Engine."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/docker.sock")


@pytest.mark.slow
@pytest.mark.parametrize("command", OWN_MODULES_MAX)
async def test_a_command_imports_only_what_it_needs(command, tmp_path):
    """Imports are most of a short command's time."""
    async with deployed_project(tmp_path, 1) as made:
        if command.startswith("exec"):
            made.first.relays.scripts[node_id(1)] = [ExecOutput(exit_code=0)]
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", LIST_MODULES, *command.split()),
            env={**os.environ, "DRAY_HOST": str(made.first.address), "HOME": str(tmp_path)},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
        )
        output, _ = await process.communicate()
    status, modules = json.loads(output.splitlines()[-1])
    own_max, allowed = OWN_MODULES_MAX[command]
    packages = {name.partition(".")[0] for name in modules} - sys.stdlib_module_names
    assert (status, process.returncode) == (0, 0)
    assert {name for name in packages if not name.startswith(("_", "cython"))} <= {"dray", *allowed}
    assert sum(name.startswith("dray") for name in modules) <= own_max


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("ps", "ListTasks"),
        ("logs web", "GetClusterInfo StreamLogs"),
        ("up", "Deploy Wait"),
    ],
)
async def test_the_calls_of_a_command_do_not_grow_with_the_project(
    command, expected, tmp_path, monkeypatch
):
    """Each call, and each further connection, is noticed on a link with a long delay."""
    calls = []

    def record(owner, name, label=None):
        original = getattr(owner, name)

        def recorded(*arguments, **options):
            calls.append(label or arguments[1])
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, recorded)

    async with deployed_project(tmp_path, 30) as made:
        monkeypatch.setattr(channels, "_RECENT_RESPONSE_S", 3600.0)
        record(channels, "client_channel", "connect")
        for name in ("unary", "stream", "open"):
            record(channels.Channels, name)
        status, _, err = await run_command(made, *command.split())
    assert status == 0, err
    assert sorted(calls) == sorted(["connect", *expected.split()])
