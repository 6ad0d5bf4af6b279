"""The relay between a WebSocket and a shell, with queues in place of both."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from starlette.websockets import WebSocket

from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.web.current_user import SCOPE_KEY, Caller
from dray.cli.web.shell import QUEUED_INPUTS_MAX, UNACKNOWLEDGED_OUTPUTS_MAX, relay_shell
from dray.errors import PermissionDenied
from dray.views import ExecInput, ExecOutput, TaskTarget, TerminalSize
from tests.support.deadlines import HANG_TIMEOUT_S


class Shell:
    """Both ends: the browser's messages, and the client with its exec session."""

    def __init__(self):
        self.from_browser, self.to_browser = asyncio.Queue(), asyncio.Queue()
        self.inputs, self.outputs = asyncio.Queue(), asyncio.Queue()
        self.start = None

    @contextlib.asynccontextmanager
    async def exec(self, start):
        """Record what is started."""
        self.start = start
        yield self

    async def send(self, message):
        """Take input."""
        self.inputs.put_nowait(message)

    async def output(self):
        """Yield or raise what the test has queued."""
        while True:
            if isinstance(output := await self.outputs.get(), Exception):
                raise output
            yield output
            if output.exit_code is not None:
                return

    def type(self, **content):
        """Send a message as the browser."""
        self.from_browser.put_nowait({"type": "websocket.receive", **content})

    async def read_ending(self):
        """Return the server's text message."""
        while "text" not in (message := await self.to_browser.get()):
            pass
        return message["text"]


@contextlib.asynccontextmanager
async def connect(query="project=shop&service=web&slot=2&size=100x30"):
    """Yield a shell whose handler runs; it must have ended by the end of the block."""
    shell = Shell()
    caller = Caller(PageDataSources(shell, None, None), "ann", None)
    scope = {"type": "websocket", "query_string": query.encode(), SCOPE_KEY: caller}
    shell.from_browser.put_nowait({"type": "websocket.connect"})
    websocket = WebSocket(scope, shell.from_browser.get, shell.to_browser.put)
    async with asyncio.timeout(HANG_TIMEOUT_S), asyncio.TaskGroup() as group:
        group.create_task(relay_shell(websocket))
        assert (await shell.to_browser.get())["type"] == "websocket.accept"
        yield shell


async def test_the_shell_relays_input_size_output_and_exit_code():
    """The shell starts in the chosen replica, with the terminal's size."""
    async with connect() as shell:
        shell.type(bytes=b"ls\r")
        shell.type(text="90x20")
        assert await shell.inputs.get() == ExecInput(stdin=b"ls\r")
        assert await shell.inputs.get() == ExecInput(resize=TerminalSize(90, 20))
        shell.outputs.put_nowait(ExecOutput(stdout=b"bin"))
        assert (await shell.to_browser.get())["bytes"] == b"bin"
        shell.outputs.put_nowait(ExecOutput(exit_code=3))
        assert "code 3" in await shell.read_ending()
    assert shell.start.target == TaskTarget(None, "shop", "web", 2)
    assert shell.start.size == TerminalSize(100, 30)
    assert shell.start.hang_up


async def test_output_waits_for_browser_acks_and_a_disconnect_ends_the_session():
    """Input still passes meanwhile, or Ctrl-C could not end a flood."""
    async with connect() as shell:
        for _ in range(3 * UNACKNOWLEDGED_OUTPUTS_MAX):
            shell.outputs.put_nowait(ExecOutput(stdout=b"y"))
        for _ in range(UNACKNOWLEDGED_OUTPUTS_MAX):
            await shell.to_browser.get()
        shell.type(bytes=b"\x03")
        await shell.inputs.get()
        assert shell.to_browser.empty()
        shell.type(text="ack")
        await shell.to_browser.get()
        shell.from_browser.put_nowait({"type": "websocket.disconnect", "code": 1001})
    assert shell.start.hang_up


async def test_a_cluster_refusal_is_shown_in_the_shell():
    """It comes from the cluster."""
    async with connect() as shell:
        shell.outputs.put_nowait(PermissionDenied("eve is a viewer"))
        assert await shell.read_ending() == "Refused: eve is a viewer"


@pytest.mark.parametrize("query", ["project=shop", "project=a&service=b&size=0x5"])
async def test_a_missing_service_or_invalid_size_fails_before_the_shell_starts(query):
    """The browser learns why."""
    async with connect(query) as shell:
        assert (await shell.read_ending()).startswith("Failed: ")
    assert shell.start is None


@pytest.mark.parametrize(
    "messages",
    [[{"text": "wide"}], [{"bytes": b"x" * 5_000}], [{"bytes": b"x"}] * (QUEUED_INPUTS_MAX + 1)],
    ids=["size", "large", "many"],
)
async def test_a_bad_resize_oversized_input_or_full_queue_ends_the_shell(messages):
    """Nothing is dropped silently."""
    async with connect() as shell:
        for message in messages:
            shell.type(**message)
        assert (await shell.read_ending()).startswith("Failed: ")
