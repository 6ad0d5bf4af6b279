"""Serve the Docker API of the whole cluster on a socket, for tools made for Docker Swarm."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import DrayError, UsageError

if TYPE_CHECKING:
    import socket

    from dray.node.settings import NodeSettings


EXAMPLES = {"dray docker-api --read-only --socket /srv/docker.sock": "serve a read-only socket"}

DEFAULT_LISTEN_SOCKET: Final = "/run/dray/docker.sock"
DEFAULT_DOCKER_HOST: Final = "unix:///var/run/docker.sock"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "--socket",
        type=Path,
        default=Path(DEFAULT_LISTEN_SOCKET),
        metavar="PATH",
        help=f"where to listen (default: {DEFAULT_LISTEN_SOCKET})",
    )
    # Not $DOCKER_HOST: that may point at the socket that this command serves.
    parser.add_argument(
        "--docker-host",
        default=DEFAULT_DOCKER_HOST,
        metavar="SOCKET",
        help=f"socket of the local Docker Engine (default: {DEFAULT_DOCKER_HOST})",
    )
    parser.add_argument(
        "--read-only", action="store_true", help="refuse every call that would change something"
    )
    # For the node's service: the inherited sockets, and the node daemon's settings file.
    parser.add_argument("--listeners", type=_parse_descriptors, default=(), help=argparse.SUPPRESS)
    parser.add_argument("--config", type=Path, help=argparse.SUPPRESS)


def _parse_descriptors(text: str) -> tuple[int, ...]:
    return tuple(map(int, text.split(",")))


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Serve until a signal comes."""
    import asyncio

    from dray.docker_api.listening import listen_on_unix_socket

    if args.listeners:
        from dray.node.settings import NodeSettings

        # With an external etcd the settings are environment variables, and the file may not exist.
        words = ("--config", str(args.config)) if args.config and args.config.is_file() else ()
        settings = NodeSettings.load(words)
        return asyncio.run(_serve_node_sockets(args.listeners, settings, context))
    engine = Path(args.docker_host.removeprefix("unix://"))
    if not args.docker_host.startswith("unix://") or not engine.is_absolute():
        raise UsageError(f"--docker-host {args.docker_host} must have the form unix:///PATH")
    if engine.resolve() == args.socket.resolve():
        raise UsageError(f"{engine} is the engine's own socket: serve another one")
    if context.settings.problem is not None:
        raise context.settings.problem
    with listen_on_unix_socket(args.socket.absolute()) as listener:
        return asyncio.run(
            _serve_socket(str(engine), listener, context, is_read_only=args.read_only)
        )


async def _serve_socket(
    engine: str, listener: socket.socket, context: Context, *, is_read_only: bool
) -> ExitCode:
    import asyncio

    from dray.cli.workflows.docker_api.connector import ContextConnector
    from dray.clock import SystemClock
    from dray.docker_api.cluster import CachedCluster
    from dray.docker_api.engine import EngineProxy
    from dray.docker_api.gate import AccessGate
    from dray.docker_api.serving import DockerApi
    from dray.views import EngineAccess

    _cancel_on_signals()
    clock = SystemClock()
    connector = ContextConnector(context)
    cluster = CachedCluster(connector, clock)
    # Until a scheduler responds, the role that was saved with the login decides.
    saved = context.settings.context
    initial = EngineAccess.FULL if saved and saved.role in ("admin", "deployer") else None
    gate = AccessGate(cluster, clock, initial) if connector.has_certificate else None
    api = DockerApi(cluster, EngineProxy(engine), clock, gate=gate, is_read_only=is_read_only)
    try:
        try:
            async with cluster.client() as client:
                await client.get_cluster_info()
        except DrayError as error:  # local containers can still be served
            context.warn(f"the cluster does not respond yet: {error}")
        path = listener.getsockname()
        print(f"serving Docker's API at unix://{path}", file=context.out, flush=True)
        await api.serve(listener)
    except asyncio.CancelledError:
        return ExitCode.CONVERGED
    finally:
        await cluster.close()
    return ExitCode.CONVERGED


async def _serve_node_sockets(
    descriptors: Sequence[int], settings: NodeSettings, context: Context
) -> ExitCode:
    """Serve the node's sockets, which outlive this process, until they are idle."""
    import asyncio

    from dray.cli.workflows.docker_api.node_connectors import NodeConnectorFactory
    from dray.clock import SystemClock
    from dray.docker_api.engine import EngineProxy
    from dray.docker_api.listening import inherit_sockets
    from dray.docker_api.node_sockets import NodeDockerApi

    _cancel_on_signals()
    listeners = inherit_sockets(descriptors)
    try:
        connectors = await asyncio.to_thread(NodeConnectorFactory, context, settings)
        await NodeDockerApi(
            connectors.connector_for_caller,
            EngineProxy(str(connectors.engine_socket_path)),
            SystemClock(),
            settings.data_dir / "docker-api",
        ).serve(listeners)
    except asyncio.CancelledError:
        return ExitCode.CONVERGED
    finally:
        for listener in listeners:
            listener.close()
    return ExitCode.CONVERGED


def _cancel_on_signals() -> None:
    import asyncio
    import signal

    main = asyncio.current_task()
    assert main is not None
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, main.cancel)
