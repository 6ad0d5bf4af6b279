"""Runs the `dray` command as users with their own configuration directories."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import sys
from pathlib import Path

from dray.access.authority import generate_private_key, private_key_to_pem
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.cli.workflows.access.saved_context import save_login_context
from dray.clock import SystemClock
from dray.contexts.store import ContextStore
from dray.tls import Tls
from dray.views import Role, User
from tests.contract.client.rig import cluster
from tests.support.builders import CLUSTER_ID

NOW_S = SystemClock().unix_s()
DAY_S = 86_400.0


class Person:
    """Somebody at a machine of their own."""

    def __init__(self, home: Path) -> None:
        home.mkdir()
        self.home = home
        self.contexts = ContextStore(home / ".config/dray")

    async def saved(self):
        """Return the context in use."""
        return await asyncio.to_thread(lambda: self.contexts.read(self.contexts.current_name()))

    async def change(self, **changes: object) -> None:
        """Change what the context in use says."""
        saved = await self.saved()
        await asyncio.to_thread(
            lambda: self.contexts.save_renewed_certificate(
                dataclasses.replace(saved, **changes),
                certificate=saved.cert_path.read_bytes(),
                authorities=saved.ca_path.read_bytes(),
            )
        )

    async def run(self, *arguments: str, typed: str = "", **variables: str):
        """Run a command; return its status and what it said."""
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "dray.cli", *arguments),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env={"PATH": os.environ["PATH"], "HOME": str(self.home), **variables},
        )
        out, err = await process.communicate(typed.encode())
        return process.returncode, out.decode(), err.decode()

    async def does(self, *arguments: str, **options: str) -> str:
        """Run a command that succeeds; return its output."""
        status, out, err = await self.run(*arguments, **options)
        assert status == 0, err
        return out


@contextlib.asynccontextmanager
async def administered(authority, admin):
    """Serve a cluster whose admin has a context for it, as after `dray init`."""
    async with cluster(authority=authority) as made:
        made.lead()
        key = generate_private_key()
        identity = Identity(IdentityKind.USER, "root")
        certificate = authority.issue_certificate(key.public_key(), identity, NOW_S)
        await asyncio.to_thread(
            save_login_context,
            admin.contexts,
            [made.first.address],
            Tls(certificate, private_key_to_pem(key), authority.pem, SCHEDULER_TLS_SERVER_NAME),
            user="root",
            known=User("root", Role.ADMIN),
            cluster_id=CLUSTER_ID,
        )
        yield made
