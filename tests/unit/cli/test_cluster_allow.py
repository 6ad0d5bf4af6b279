"""`dray cluster allow --remove` does not shut its caller out unannounced."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.parser.builder import build_parser
from dray.cli.workflows.remote import api_firewall
from dray.errors import FailedPrecondition, UsageError

OWN, NETWORK, OTHER = "192.0.2.7", "192.0.2.0/24", "198.51.100.7"


class Terminal(io.StringIO):
    """A stream that a user reads or types."""

    def isatty(self) -> bool:
        """Claim to be a terminal."""
        return True

    def fileno(self) -> int:
        """Return a descriptor, to ask for its size."""
        return 2


@pytest.fixture
def remove(monkeypatch, tmp_path):
    """Run the command against one manager; return the messages, and whether it was changed."""

    async def run(allowed, *words, answer=None):
        facts = SimpleNamespace(
            cluster_id="c", node_id="n", is_manager=True, firewalls=("ufw",), api_clients=allowed
        )
        session = SimpleNamespace(destination="root@n1", client_address=OWN)
        host = SimpleNamespace(facts=facts, session=session, problems=[])
        setup = Mock(inspect=AsyncMock(return_value=[host]), run=AsyncMock())
        monkeypatch.setattr(api_firewall, "_fetch_managers", AsyncMock(return_value=("c", {})))
        monkeypatch.setattr(
            api_firewall, "open_remote_setup", lambda *_: contextlib.nullcontext(setup)
        )
        monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((200, 24)))
        stream = io.StringIO if answer is None else Terminal
        monkeypatch.setattr(sys, "stdin", stream(answer))
        settings = CliSettings(environment={"HOME": str(tmp_path)})
        context = Context(settings, io.StringIO(), stream())
        command = ["cluster", "allow", "--remove", *words]
        args = await asyncio.to_thread(lambda: build_parser().parse_args(command))
        with contextlib.suppress(FailedPrecondition if answer == "n" else UsageError):
            await api_firewall.allow_clients(args, context)
        return context.err.getvalue(), setup.run.called

    return run


@pytest.mark.parametrize(
    ("allowed", "removed", "is_shut_out"),
    [
        ((OWN, OTHER), (), True),
        ((NETWORK, "2001:db8::/32"), (NETWORK,), True),
        ((OWN, NETWORK), (OWN, NETWORK), True),
        ((OWN, NETWORK), (OWN,), False),
        ((OWN, "any"), (OWN,), False),
        ((OWN, OTHER), (OTHER,), False),
        ((OTHER,), (OTHER,), False),
    ],
)
async def test_a_script_does_not_shut_itself_out_without_yes(remove, allowed, removed, is_shut_out):
    """Only if no other rule admits its address."""
    messages, is_changed = await remove(allowed, *removed)
    assert ("last rule" in messages, is_changed) == (is_shut_out, not is_shut_out)
    assert (await remove(allowed, *removed, "--yes"))[1]


@pytest.mark.parametrize(
    ("flags", "answer", "is_changed"), [((), "n", False), ((), "y", True), (("--yes",), "", True)]
)
async def test_a_terminal_is_asked_before_anything_changes(remove, flags, answer, is_changed):
    """`--yes` skips the question."""
    messages, has_run = await remove((OWN,), *flags, answer=answer)
    assert ("[y/N]" in messages, has_run) == (not flags, is_changed)
