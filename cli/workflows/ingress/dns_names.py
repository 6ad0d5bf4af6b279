"""Implements `dray ingress dns`, which hands public DNS names over to the cluster."""

from __future__ import annotations

import argparse
import math
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from dray.cli.base.arguments import add_format_flag, add_wait_flags, parse_duration_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import DeadlineExceeded, FailedPrecondition, UsageError
from dray.utils.utf8 import NotUtf8, decode_text

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import AddDnsNamesResponse, DnsNameStatus

_CREDENTIALS_BYTES_MAX: Final = 4_096
_POLL_INTERVAL_S: Final = 0.5
_TTL_MAX_S: Final = 86_400  # The scheduler's `dns/core/zones.py` names the source.
_RETRY_HINT: Final = "dray keeps retrying; see `dray ingress dns ls`"


def add_dns_action(actions: Any) -> None:
    """Add `dns` to the actions of `dray ingress`."""
    parser = actions.add_parser("dns", help="keep DNS names pointed at the nodes that work")
    parser.add_argument(
        "dns_action",
        choices=("add", "ls", "rm"),
        metavar="add|ls|rm",
        help="hand names over or change their settings, list them, or take them back",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="a name or a wildcard")
    parser.add_argument(
        "--zone", default="", help="that of all names, such as example.com (default: a known zone)"
    )
    parser.add_argument(
        "--provider",
        choices=("cloudflare", "hetzner", "rfc2136", "route53"),
        help="who hosts the zone (default: as before)",
    )
    parser.add_argument(
        "--server", default="", help="HOST[:PORT] for rfc2136; otherwise another URL of the API"
    )
    parser.add_argument(
        "--credentials-file",
        metavar="FILE",
        help="an API token, KEY_ID:SECRET for route53, or ALGORITHM:KEY_NAME:SECRET for rfc2136; "
        "-: standard input (default: as before)",
    )
    records = parser.add_mutually_exclusive_group()
    records.add_argument(
        "--ttl",
        type=parse_duration_s,
        metavar="DURATION",
        help="set the records' TTL (default: keep it; 60s for new names)",
    )
    records.add_argument(
        "--certificate-only",
        action="store_true",
        help="leave a wildcard's addresses alone, and only obtain its certificate",
    )
    parser.add_argument("--dry-run", action="store_true", help="only show the plan")
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    add_wait_flags(parser)
    add_format_flag(parser)


def run_dns_action(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    from dray.cli.views.dns_names import DnsNamesView

    if bool(args.names) == (args.dns_action == "ls"):
        raise UsageError("`add` and `rm` need names, and `ls` takes none")
    if args.dry_run and args.dns_action != "add":
        raise UsageError("--dry-run is only for `add`")
    if args.dns_action == "add":
        _add_names(args, context)
    elif args.dns_action == "ls":
        context.print_result(
            DnsNamesView(context.call(lambda client: client.list_dns_names()).names)
        )
    else:
        context.call(lambda client: client.remove_dns_names(args.names))
        print(
            f"{', '.join(args.names)}: taken back; the records stay as they are", file=context.out
        )
    return ExitCode.CONVERGED


def _add_names(args: argparse.Namespace, context: Context) -> None:
    from dray.cli.terminal.confirm import require_confirmation
    from dray.cli.views.dns_names import format_plan
    from dray.client import Write
    from dray.views import DnsName

    if args.ttl is not None and not 0 < args.ttl <= _TTL_MAX_S:
        raise UsageError("--ttl must be from 1s to 24h")
    names = [DnsName(name, math.ceil(args.ttl or 0), args.certificate_only) for name in args.names]
    credentials = "" if args.credentials_file is None else _read_credentials(args.credentials_file)

    async def add(client: Client, write: Write) -> AddDnsNamesResponse:
        return await client.add_dns_names(
            names,
            write,
            zone=args.zone,
            provider=args.provider or "",
            server=args.server,
            credentials=credentials,
        )

    async def hand_over(client: Client) -> list[DnsNameStatus]:
        reply = await add(client, Write())  # its warnings were printed with the plan
        return [] if args.detach else await _wait_for_provider(client, reply, args.timeout)

    for plan in context.call(lambda client: add(client, Write(dry_run=True))).plans:
        print(*format_plan(plan), sep="\n", file=context.out, flush=True)
    if args.dry_run:
        return
    require_confirmation(args, context, "Let dray change these records, now and from now on?")
    for status in context.call(hand_over):
        if status.problem:
            raise FailedPrecondition(f"{status.name}: {status.problem}", hint=_RETRY_HINT)
        result = f"leads to {', '.join(status.addresses)}" if status.addresses else "is handed over"
        print(f"{status.name} {result}", file=context.out)


async def _wait_for_provider(
    client: Client, reply: AddDnsNamesResponse, timeout_s: float
) -> list[DnsNameStatus]:
    from dray.clock import SystemClock
    from dray.utils.polling import poll

    names = {plan.name for plan in reply.plans}
    async for _ in poll(SystemClock(), _POLL_INTERVAL_S, timeout_s):
        listed = (await client.list_dns_names()).names
        done = [item for item in listed if item.name in names and item.revision >= reply.revision]
        if len(done) == len(names):
            return done
    raise DeadlineExceeded("the provider has not confirmed the records yet", hint=_RETRY_HINT)


def _read_credentials(path: str) -> str:
    try:
        with nullcontext(sys.stdin.buffer) if path == "-" else Path(path).open("rb") as file:
            text = decode_text(file.read(_CREDENTIALS_BYTES_MAX)).strip()
    except NotUtf8 as error:
        raise UsageError(f"the --credentials-file: {error}") from None
    except OSError as error:  # without the path, which may be a token given by mistake
        raise UsageError(f"cannot read the --credentials-file: {error.strerror}") from None
    if not text:
        raise UsageError("the --credentials-file is empty")
    return text
