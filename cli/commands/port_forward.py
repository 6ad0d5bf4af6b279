"""Forward a local TCP port to a container, until Ctrl-C."""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.command_line.targets import add_project
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

if TYPE_CHECKING:
    import asyncio

    from dray.client import Client
    from dray.views import TaskTarget

__all__ = ["Ports", "add_arguments", "ports", "run"]

PORT_MAX: Final = 65_535
PIECE_BYTES: Final = 65_536
CONNECTIONS_MAX: Final = 32  # half of what a node carries, also of logs and commands; more wait


@dataclass(frozen=True, slots=True)
class Ports:
    """A local port (0: any free one) and a container port."""

    here: int
    there: int


def ports(text: str) -> Ports:
    """Parse `[LOCAL:]PORT`; `:PORT` means any free local port."""
    here, colon, there = text.rpartition(":")
    here = here or ("0" if colon else there)
    numbers = [int(part) if part.isdecimal() and len(part) < 6 else -1 for part in (here, there)]
    if not (0 <= numbers[0] <= PORT_MAX and 1 <= numbers[1] <= PORT_MAX):
        raise argparse.ArgumentTypeError(
            f"{text[:40]!r} is not a TCP port: write 8080:80, or 80 for the same port here"
        )
    return Ports(*numbers)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the verb's arguments."""
    add_project(parser)
    parser.add_argument(
        "--address",
        default="127.0.0.1",
        metavar="IP",
        help="local address to listen on (default: %(default)s)",
    )
    parser.add_argument(
        "target", metavar="[PROJECT/]SERVICE[.SLOT]", help="the service, or one of its replicas"
    )
    parser.add_argument(
        "ports",
        nargs="+",
        type=ports,
        metavar="[LOCAL:]PORT",
        help="local port (default: the same one; empty: any free one), and port of the container",
    )


def run(given: argparse.Namespace, context: Context) -> ExitCode:
    """Listen, and forward every connection to the container."""
    import asyncio

    from dray.cli.command_line.targets import named
    from dray.views import TaskTarget

    name = named(given.target, given, context)
    target = TaskTarget(project=name.project, service=name.service, slot=name.slot)
    return asyncio.run(_run(given, context, target))


async def _run(given: argparse.Namespace, context: Context, target: TaskTarget) -> ExitCode:
    import asyncio
    import contextlib
    import signal

    from dray.cli.connection import connected

    is_over = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, is_over.set)
    async with connected(context) as client, contextlib.AsyncExitStack() as opened:
        await client.get_service(target.project, target.service)  # a wrong name is told at once
        group = await opened.enter_async_context(_Connections(client, context, target))
        for each in given.ports:
            server = await group.listen(given.address, each)
            opened.callback(server.close)
            host, port = server.sockets[0].getsockname()[:2]
            where = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            print(f"{where} -> {given.target} port {each.there}", file=context.out, flush=True)
        await is_over.wait()
    return ExitCode.CONVERGED


class _Connections:
    """The forwarded connections; leaving the context closes them all."""

    def __init__(self, client: Client, context: Context, target: TaskTarget) -> None:
        import asyncio

        self._client = client
        self._context = context
        self._target = target
        self._turns = asyncio.Semaphore(CONNECTIONS_MAX)
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> _Connections:
        return self

    async def __aexit__(self, *_: object) -> None:
        import asyncio

        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def listen(self, address: str, wanted: Ports) -> asyncio.Server:
        """Accept connections on a local port.

        Raises:
            FailedPrecondition: Another program has it.
        """
        import asyncio

        from dray.errors import FailedPrecondition

        def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.create_task(self._carry(wanted.there, reader, writer))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        try:
            return await asyncio.start_server(take, address, wanted.here)
        except OSError as error:
            raise FailedPrecondition(
                f"cannot listen on port {wanted.here} of {address}: {error.strerror}",
                hint=f"choose another one: 18080:{wanted.there}, or any free one: :{wanted.there}",
            ) from error

    async def _carry(
        self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Forward one connection until it closes."""
        import contextlib

        from dray.errors import DrayError
        from dray.views import PortTarget

        try:
            async with self._turns:
                received = self._client.forward_port(PortTarget(self._target, port), _read(reader))
                async with contextlib.aclosing(received):
                    async for piece in received:
                        writer.write(piece)
                        await writer.drain()
        except ConnectionError:
            pass  # the program here has had enough
        except DrayError as error:
            self._context.warn(str(error))
        finally:
            writer.close()


async def _read(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    import contextlib

    with contextlib.suppress(ConnectionError):  # a reset is an end, too, of which the node is told
        while piece := await reader.read(PIECE_BYTES):
            yield piece
