"""Show the published ports of a service, as `docker compose port` does."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from dray.cli.command_line.targets import add_project_flags, parse_target
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode, UsageError

if TYPE_CHECKING:
    from dray.model import PublishedPort


EXAMPLES = {"dray port shop/web 80": "show where container port 80 is published"}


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
    add_project_flags(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Print one address per line; without a port argument, prefixed by its container port."""
    number, slash, protocol = (args.port or "").partition("/")
    if args.port and not (number.isdecimal() and bool(slash) is bool(protocol)):
        raise UsageError(f"{args.port!r} is not a port", hint="write 80 or 53/udp")
    protocol = protocol or args.protocol or ("tcp" if args.port else "")
    name = parse_target(args.service, args, context, has_slot=False)
    reply = context.call(lambda client: client.get_service(name.project, name.service))
    ports = reply.service.record.spec.ports if reply.service else ()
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


def _format_address(port: PublishedPort) -> str:
    """Return where a port listens, as Docker writes it; the node chooses what is unspecified."""
    host = port.host_ip or "0.0.0.0"  # noqa: S104 - told, not bound
    number = f"{port.published or 'any'}{f'-{port.published_end}' if port.published_end else ''}"
    return f"{f'[{host}]' if ':' in host else host}:{number}"
