"""The examples of docs/reference/client-library.md work against a scheduler that requires mTLS."""

from __future__ import annotations

import asyncio
import contextlib
import re
import sys

import pytest

from dray.access.authority import CertificateAuthority
from dray.views import LogLine, LogLines, LogStream
from tests.contract.client.cli_users import NOW_S, Person, administered
from tests.contract.client.rig import with_nodes
from tests.contract.client.running_tasks import start_task
from tests.conventions import tree
from tests.support.builders import a_slot, node_id, task_id

PAGE = (tree.TOP / "docs/reference/client-library.md").read_text()


@pytest.mark.slow
async def test_the_examples_run_after_a_login(tmp_path):
    """A deployer logs in as the page says, and runs its programs unchanged."""
    programs = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    (login,) = re.findall(r"^dray login \S+ (.*)$", PAGE, re.MULTILINE)
    admin = await asyncio.to_thread(Person, tmp_path / "admin")
    deployer = await asyncio.to_thread(Person, tmp_path / "deployer")
    # With a digest, no node is asked about the image.
    compose = f"name: shop\nservices: {{web: {{image: 'web@sha256:{'1' * 64}'}}}}\n"
    await asyncio.to_thread((tmp_path / "compose.yaml").write_text, compose)
    async with administered(CertificateAuthority.new(NOW_S), admin) as made:
        await with_nodes(made, 1)
        line = LogLine(task_id(1), a_slot(1), 1, 1, LogStream.STDOUT, b"hello")
        made.first.relays.scripts[node_id(1)] = [LogLines((line,))]
        invitation = await admin.does(
            "user", "add", "eve", "--role", "deployer", "--project", "shop"
        )
        await deployer.does(*invitation.split()[1:], *login.split())
        starting = asyncio.create_task(start_task(made))
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", "\n".join(programs)),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env={"HOME": str(deployer.home)},
            cwd=tmp_path,
        )
        output = [(await process.stdout.readline()).decode().strip() for _ in range(5)]
        with contextlib.suppress(ProcessLookupError):
            process.terminate()  # it follows the logs
        rest, _ = await process.communicate()
        starting.cancel()
    expected = ["shop is running", "web UNCHANGED", "project shop", "task web RUNNING", "log hello"]
    assert output == expected, rest.decode()
