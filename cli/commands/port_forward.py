"""Forward a local TCP port to a container, until Ctrl-C."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, parse_target
from dray.errors import DrayError, FailedPrecondition, PermissionDenied

if TYPE_CHECKING:
    import asyncio

    from dray.client import Client
    from dray.views import TaskTarget


EXAMPLES = {"dray port-forward shop/db 15432:5432": "reach db at 127.0.0.1:15432"}

PORT_MAX: Final = 65_535
CHUNK_BYTES: Final = 65_536
CONNECTIONS_MAX: Final = 32  # half of a node's stream limit, shared with logs and exec


@dataclass(frozen=True, slots=True)
class PortPair:
    """A local port (0: any free one) and a container port."""

    local_port: int
    container_port: int


def parse_port_pair(text: str) -> PortPair:
    """Parse `[LOCAL:]PORT`; `:PORT` means any free local port."""
    local, colon, remote = text.rpartition(":")
    local = local or ("0" if colon else remote)
    numbers = [int(part) if part.isdecimal() and len(part) < 6 else -1 for part in (local, remote)]
    if not (0 <= numbers[0] <= PORT_MAX and 1 <= numbers[1] <= PORT_MAX):
        raise argparse.ArgumentTypeError(
            f"{text[:40]!r} is not a TCP port: write 8080:80, or 80 for the same port here"
        )
    return PortPair(*numbers)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_project_flags(parser)
    parser.add_argument(
        "--address",
        default="127.0.0.1",
        metavar="IP",
        help="local address to listen on (default: %(default)s)",
    )
    parser.add_argument(
        "target", metavar="[PROJECT/]SERVICE[.N]", help="the service, or one of its replicas"
    )
    parser.add_argument(
        "ports",
        nargs="+",
        type=parse_port_pair,
        metavar="[LOCAL:]PORT",
        help="local port (default: the same one; empty: any free one), and port of the container",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Listen, and forward every connection to the container."""
    import asyncio

    from dray.views import TaskTarget

    name = parse_target(args.target, args, context)
    target = TaskTarget(project=name.project, service=name.service, slot=name.slot)
    return asyncio.run(_forward_ports(args, context, target))


async def _forward_ports(
    args: argparse.Namespace, context: Context, target: TaskTarget
) -> ExitCode:
    import asyncio
    import signal

    from dray.cli.base.connection import open_client

    stopping = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    async with open_client(context) as client, contextlib.AsyncExitStack() as stack:
        await client.get_service(target.project, target.service)  # fail early on a wrong name
        group = await stack.enter_async_context(
            _ForwardedConnections(client, context, target, stopping)
        )
        for pair in args.ports:
            server = await group.listen(args.address, pair)
            stack.callback(server.close)
            host, port = server.sockets[0].getsockname()[:2]
            where = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            print(
                f"{where} -> {args.target} port {pair.container_port}", file=context.out, flush=True
            )
        await stopping.wait()
        if group.refusal is not None:
            raise group.refusal
    return ExitCode.CONVERGED


class _ForwardedConnections:
    """The forwarded connections; leaving the context closes them all."""

    def __init__(
        self, client: Client, context: Context, target: TaskTarget, stopping: asyncio.Event
    ) -> None:
        import asyncio

        self.refusal: PermissionDenied | None = None
        self._stopping = stopping
        self._client = client
        self._context = context
        self._target = target
        self._connection_limit = asyncio.Semaphore(CONNECTIONS_MAX)
        self._connection_tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> _ForwardedConnections:
        return self

    async def __aexit__(self, *_: object) -> None:
        import asyncio

        for task in self._connection_tasks:
            task.cancel()
        if self._connection_tasks:
            await asyncio.wait(self._connection_tasks)

    async def listen(self, address: str, wanted: PortPair) -> asyncio.Server:
        """Accept connections on a local port.

        Raises:
            FailedPrecondition: Another program has it.
        """
        import asyncio

        def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.create_task(
                self._forward_connection(wanted.container_port, reader, writer)
            )
            self._connection_tasks.add(task)
            task.add_done_callback(self._connection_tasks.discard)

        try:
            return await asyncio.start_server(take, address, wanted.local_port)
        except OSError as error:
            raise FailedPrecondition(
                f"cannot listen on port {wanted.local_port} of {address}: {error.strerror}",
                hint=f"choose another one: 18080:{wanted.container_port}, "
                f"or any free one: :{wanted.container_port}",
            ) from error

    async def _forward_connection(
        self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Forward one connection until it closes."""
        from dray.views import PortTarget

        try:
            async with self._connection_limit:
                received = self._client.forward_port(
                    PortTarget(self._target, port), _read_chunks(reader)
                )
                async with contextlib.aclosing(received):
                    async for chunk in received:
                        writer.write(chunk)
                        await writer.drain()
        except ConnectionError:
            pass  # the local client has disconnected
        except PermissionDenied as error:  # later connections would fail too
            self.refusal = error
            self._stopping.set()
        except DrayError as error:
            self._context.warn(str(error))
        finally:
            writer.close()


async def _read_chunks(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:

    with contextlib.suppress(ConnectionError):  # report a reset to the node as end of input
        while chunk := await reader.read(CHUNK_BYTES):
            yield chunk
