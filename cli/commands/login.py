"""Log in to a cluster with a token.

An admin creates the token with `dray user add NAME`, or with `dray token --user NAME` for an
existing user. Your private key is generated locally and is never sent anywhere.
"""

from __future__ import annotations

import argparse

from dray.addresses import parse_host_ports
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.access.login import open_context_store, redeem_login_token
from dray.cluster.ports import API_PORT
from dray.errors import InvalidRequest, UsageError

EXAMPLES = {"dray login 192.0.2.1 --name production": "log in; prompts for the token"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "address",
        metavar="HOST[:PORT]",
        help="any scheduler of the cluster, or several with commas",
    )
    parser.add_argument(
        "--token",
        metavar="TOKEN",
        help="the token; - reads it from standard input (default: $DRAY_TOKEN, or you are asked)",
    )
    parser.add_argument("--name", help="name of the context, replaced if it exists (default: HOST)")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Join, save the context and use it."""
    import asyncio

    from dray.cli.workflows.access.secret_input import read_token
    from dray.client.joining import choose_scheduler

    try:
        addresses = parse_host_ports(args.address, API_PORT)
    except InvalidRequest as error:
        raise UsageError(error.message, hint=error.hint) from error
    contexts = open_context_store(context, args.name)
    token = read_token(args.token, dict(context.settings.environment))
    address = asyncio.run(choose_scheduler(addresses, token))
    return redeem_login_token(context, contexts, address, token, args.name)
