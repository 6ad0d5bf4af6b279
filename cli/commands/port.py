"""Show the published ports of a service, as `docker compose port` does."""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import ServiceTarget, add_project_flags, parse_target
from dray.errors import FailedPrecondition, NotFound, UsageError

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import PublishedPort


EXAMPLES = {"dray port shop/web 80": "show where container port 80 is published"}

START_TIMEOUT_S: Final = 15.0  # after a deployment; the ports are known even without a container


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("service", metavar="[PROJECT/]SERVICE", help="the service")
    parser.add_argument(
        "port",
        nargs="?",
        metavar="PORT[/PROTOCOL]",
        help="port of the container (default: all that are published)",
    )
    parser.add_argument("--protocol", choices=["tcp", "udp", "sctp"], help="protocol of the port")
    parser.add_argument(
        "--index",
        type=int,
        default=0,
        metavar="N",
        help="a replica, which must exist; all share the service's ports",
    )
    add_project_flags(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Print one address per line; without a port argument, prefixed by its container port."""
    number, slash, protocol = (args.port or "").partition("/")
    if args.port and not (number.isdecimal() and bool(slash) is bool(protocol)):
        raise UsageError(f"{args.port!r} is not a port", hint="write 80 or 53/udp")
    protocol = protocol or args.protocol or ("tcp" if args.port else "")
    name = replace(parse_target(args.service, args, context, has_slot=False), slot=args.index)
    ports = context.call(lambda client: _fetch_ports(client, context, name))
    matching = [
        port
        for port in ports
        if (not number or port.target == int(number))
        and (not protocol or port.protocol.name.lower() == protocol)
    ]
    for port in matching:
        prefix = f"{port.target}/{port.protocol.name.lower()} -> "
        print(f"{'' if number else prefix}{_format_address(port)}", file=context.out)
    if matching:
        return ExitCode.CONVERGED
    text = f"port {number}/{protocol} of {name.service} is not published"
    context.warn(text if number else f"{name.service} publishes no ports")
    return ExitCode.REFUSED


async def _fetch_ports(
    client: Client, context: Context, name: ServiceTarget
) -> tuple[PublishedPort, ...]:
    """Return a service's ports; just after a deployment, once its container has started."""
    from dray.cli.workflows.logs.stream import has_exited
    from dray.cli.workflows.wait.started import POLL_INTERVAL_S, fetch_replicas, is_start_due
    from dray.clock import SystemClock
    from dray.cluster.port_ranges import expand_ports
    from dray.utils.polling import poll

    async for _ in poll(SystemClock(), POLL_INTERVAL_S, START_TIMEOUT_S):
        service, tasks = await fetch_replicas(client, name)
        is_recent = abs(context.unix_s() - service.record.created_unix_s) < START_TIMEOUT_S
        if not is_recent or not is_start_due(service, tasks[:1]):
            break
    if name.slot and not tasks:
        raise NotFound(f"{name.service} has no replica {name.slot}", hint="see `dray ps`")
    if has_exited(service):
        raise FailedPrecondition(f"{name.service} is not running", hint="see `dray ps -a`")
    if all(task.state.name in ("COMPLETED", "FAILED") for task in tasks):
        context.warn(f"warning: {name.service} is not running")
    # A task has them with its node's default address.
    ports = next((task.ports for task in tasks if task.ports), service.record.spec.ports)
    return tuple(expand_ports(ports))


def _format_address(port: PublishedPort) -> str:
    """Return where a port listens, as Docker writes it; the node chooses what is unspecified."""
    host = port.host_ip or "0.0.0.0"  # noqa: S104 - told, not bound
    number = f"{port.published or 'any'}{f'-{port.published_end}' if port.published_end else ''}"
    return f"{f'[{host}]' if ':' in host else host}:{number}"
