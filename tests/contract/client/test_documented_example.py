"""The example of docs/reference/client-library.md works against a scheduler that requires mTLS."""

from __future__ import annotations

import asyncio
import re
import sys

import pytest

from dray.access.authority import CertificateAuthority
from tests.contract.client.test_people import NOW_S, Person, administered
from tests.house import tree

pytestmark = pytest.mark.timeout(180)  # each command is a process

PAGE = (tree.TOP / "docs/reference/client-library.md").read_text()


async def test_the_example_lists_tasks_after_a_login(tmp_path):
    """A viewer logs in as the page says, and runs its program unchanged."""
    (program,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    (login,) = re.findall(r"^dray login \S+ (.*)$", PAGE, re.MULTILINE)
    admin = await asyncio.to_thread(Person, tmp_path / "admin")
    viewer = await asyncio.to_thread(Person, tmp_path / "viewer")
    compose = tmp_path / "compose.yaml"
    await asyncio.to_thread(compose.write_text, "name: shop\nservices: {web: {image: web:1}}\n")
    async with administered(CertificateAuthority.new(NOW_S), admin):
        await admin.does("up", "--detach", "--file", str(compose))
        invitation = await admin.does("user", "add", "eve", "--role", "viewer")
        await viewer.does(*invitation.split()[1:], *login.split())
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", program),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env={"HOME": str(viewer.home)},
        )
        output, errors = await process.communicate()
    assert (process.returncode, errors) == (0, b"")
    assert output.split() == [b"web", b"1", b"PENDING"]
