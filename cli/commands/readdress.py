"""Update the cluster after this node's IP address has changed. Run it as root on the node.

Containers keep running. If all managers have new addresses, first run `dray readdress --alone` on
one of them, then `dray readdress ADDRESS`, with that manager's new address, on every other node.
"""

from __future__ import annotations

import argparse
import os
import sys
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.addresses import HostPort, parse_host_port
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.terminal.confirm import ask_yes_no
from dray.cli.workflows.nodes.flags import add_nat_flag
from dray.cluster.ports import API_PORT
from dray.errors import FailedPrecondition, InvalidRequest, UsageError

if TYPE_CHECKING:
    from dray.host.readdressing import ReaddressResult


EXAMPLES = {"dray readdress --advertise 192.0.2.20": "announce this node's new address"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "manager",
        nargs="?",
        metavar="HOST[:PORT]",
        help="a manager at its current address (default: those that this node knows)",
    )
    parser.add_argument(
        "--advertise",
        metavar="ADDRESS",
        default="",
        help="this node's new IP address (default: its address towards the other "
        "managers, or else that of the default route)",
    )
    add_nat_flag(parser)
    parser.add_argument(
        "--alone",
        action="store_true",
        help="continue without the other managers, which then follow this one; run it on one "
        "manager only. Refused while others run",
    )
    parser.add_argument(
        "--yes", action="store_true", help="with --alone: do not ask for confirmation"
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Register the node's new address with the cluster, and print it."""
    import asyncio

    from dray.host.layout import HostLayout
    from dray.host.readdressing import HostReaddresser
    from dray.host.supervision.services import detect_service_manager

    if args.manager and args.alone:
        raise UsageError("--alone takes no address of another manager")
    if args.behind_nat and args.advertise:
        raise UsageError("a node behind NAT advertises no address of its own: omit --advertise")
    try:
        host = parse_host_port(args.manager, API_PORT) if args.manager else None
    except InvalidRequest as error:
        raise UsageError(error.message, hint=error.hint) from error
    if os.geteuid() != 0:
        raise FailedPrecondition("only root can change this host", hint="sudo dray readdress")
    layout = HostLayout()
    readdressing = HostReaddresser(
        layout,
        detect_service_manager(layout),
        context.warn,
        lambda others: args.yes or _confirm_without_other_managers(others, context),
    )
    result = asyncio.run(
        readdressing.run(host, args.advertise, is_alone=args.alone, is_behind_nat=args.behind_nat)
    )
    _update_saved_contexts(result, context)
    print(f"{result.name} is in the cluster at {result.address}", file=context.out)
    if result.schedulers == (HostPort(result.address, API_PORT),):  # the only manager that responds
        print(f"run on every other node: dray readdress {result.address}", file=context.out)
    return ExitCode.CONVERGED


def _confirm_without_other_managers(others: str, context: Context) -> bool:
    """Ask for confirmation: this node cannot know what the other managers have done."""
    if not sys.stdin.isatty():
        raise UsageError(
            f"confirmation is needed to continue without {others}, and this is not a terminal",
            hint="add --yes if none of them runs at a new address",
        )
    return ask_yes_no(
        context,
        f"{others}: are you sure that none of them runs at a new address? If one is, this "
        "would create a second cluster. Continue without them?",
    )


def _update_saved_contexts(result: ReaddressResult, context: Context) -> None:
    """Update the calling user's contexts to the cluster's new address."""
    contexts = context.saved_contexts
    for name in contexts.list_names():
        try:
            saved = contexts.read(name)
        except UsageError:
            continue  # damaged, as `dray context ls` says
        if saved.cluster_id == result.cluster_id:
            contexts.save_renewed_certificate(
                replace(saved, hosts=result.schedulers),
                certificate=saved.cert_path.read_bytes(),
                authorities=saved.ca_path.read_bytes(),
            )
