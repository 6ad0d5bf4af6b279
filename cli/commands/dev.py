"""Run a one-node cluster on this host until Ctrl-C: etcd, a scheduler and a node daemon."""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cluster.ports import API_PORT

if TYPE_CHECKING:
    from dray.cli.workflows.dev import DevSettings


EXAMPLES = {"dray dev": "run a one-node cluster until Ctrl-C"}

DOCKER_SOCKET_PATHS: Final = ("/var/run/docker.sock", "/run/docker.sock")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "--data",
        metavar="DIR",
        help="directory for the cluster's data (default: ~/.local/share/dray/dev)",
    )
    parser.add_argument(
        "--docker-host",
        metavar="SOCKET",
        help="socket of the Docker Engine (default: $DOCKER_HOST, or unix:///var/run/docker.sock)",
    )
    parser.add_argument(
        "--api-port",
        type=int,
        default=API_PORT,
        metavar="PORT",
        help="port of its API (default: %(default)s)",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the cluster until a signal arrives."""
    import asyncio
    import platform

    from dray.cli.workflows.dev import DevSettings
    from dray.cli.workflows.dev.cluster import node_name_from_hostname

    environment = dict(context.settings.environment)
    settings = DevSettings(
        data_directory=_data_directory(args.data, environment),
        docker_host=args.docker_host or _find_docker_host(environment),
        node_name=node_name_from_hostname(platform.node()),
        api_port=args.api_port,
    )
    return asyncio.run(_run_dev_cluster(settings, context))


async def _run_dev_cluster(settings: DevSettings, context: Context) -> ExitCode:
    import asyncio
    import signal

    from dray.cli.workflows.dev import DevCluster

    loop = asyncio.get_running_loop()
    main = asyncio.current_task()
    assert main is not None
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, main.cancel)
    try:
        async with DevCluster(
            settings, lambda text: _print_line(context, text)
        ).run_daemons() as supervisor:
            _print_line(
                context,
                f"the cluster is up at {settings.api_address}; "
                f"its data is in {settings.data_directory}",
            )
            # With a context in use, commands go to its cluster.
            host_flag = f"--host {settings.api_address} " if context.settings.context else ""
            _print_line(context, f"Try `dray {host_flag}up -f compose.yaml` in another terminal.")
            _print_line(context, "Ctrl-C stops dray.")
            await supervisor.run_forever()
    except asyncio.CancelledError:
        _print_line(
            context, "stopped; containers keep running, and the next `dray dev` takes them over"
        )
    return ExitCode.CONVERGED


def _print_line(context: Context, text: str) -> None:
    print(text, file=context.out, flush=True)


def _data_directory(given: str | None, environment: dict[str, str]) -> Path:
    if given:
        return Path(given).expanduser().absolute()
    base = environment.get("XDG_DATA_HOME") or str(Path.home() / ".local/share")
    return Path(base) / "dray" / "dev"


def _find_docker_host(environment: dict[str, str]) -> str:
    docker_host = environment.get("DOCKER_HOST", "")
    if docker_host.startswith("unix://"):
        return docker_host
    existing_paths = filter(os.path.exists, DOCKER_SOCKET_PATHS)
    return f"unix://{next(existing_paths, DOCKER_SOCKET_PATHS[0])}"
