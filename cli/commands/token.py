"""Create, list and revoke tokens, with which hosts join and users log in.

`dray token` alone creates a token for workers. Only the token goes to standard output, so it can
be piped.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import add_actions, add_format_flag, parse_duration_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode

if TYPE_CHECKING:
    from dray.cli.workflows.access.tokens import CreatedToken


EXAMPLES = {
    "dray token create --ttl 1h": "create a token for workers, valid for an hour",
    "dray token create --manager": "create a token for managers",
    "dray token create --user eve": "create a login token for eve",
    "dray token ls": "list the valid tokens",
    "dray token rm ID": "revoke a token by its id in that list",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments; without an action a token is made."""
    _add_create_options(parser)
    actions = add_actions(parser, required=False)
    _add_create_options(
        actions.add_parser("create", help="create a token; the same as `dray token` alone")
    )
    add_format_flag(
        actions.add_parser("ls", help="list the tokens that are still valid"),
        default=argparse.SUPPRESS,
    )
    remove = actions.add_parser(
        "rm", help="revoke tokens; nodes and users that have used them are not affected"
    )
    remove.add_argument("tokens", nargs="+", metavar="ID", help="id, as shown by `dray token ls`")


def _add_create_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of a new token, without defaults: a subparser's would override values."""
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument(
        "--manager",
        action="store_true",
        default=argparse.SUPPRESS,
        help="for nodes that also run a scheduler and etcd (default: for workers)",
    )
    kinds.add_argument(
        "--user",
        metavar="NAME",
        default=argparse.SUPPRESS,
        help="for logging in as this user; see `dray user add`",
    )
    parser.add_argument(
        "--node",
        metavar="NODE",
        default=argparse.SUPPRESS,
        help="for this existing node only, once: it can join again although it has lost its key",
    )
    parser.add_argument(
        "--ttl",
        type=parse_duration_s,
        metavar="DURATION",
        default=argparse.SUPPRESS,
        help="how long it is valid, up to 30d (default: 24h)",
    )
    parser.add_argument(
        "--uses",
        type=int,
        metavar="N",
        default=argparse.SUPPRESS,
        help=("how often it can be used (default: once for a user, unlimited for nodes)"),
    )
    add_format_flag(parser, default=argparse.SUPPRESS)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    return _HANDLERS_BY_ACTION[args.action or "create"](args, context)


def _create_token(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.workflows.access.tokens import create_token, read_ca_public_key
    from dray.views import TokenKind

    user = getattr(args, "user", "")
    kind = TokenKind.MANAGER if getattr(args, "manager", False) else TokenKind.WORKER
    ca_key = read_ca_public_key(context)
    created = context.call(
        lambda client: create_token(
            client,
            ca_key,
            TokenKind.USER if user else kind,
            user=user,
            node=getattr(args, "node", ""),
            ttl_s=getattr(args, "ttl", None),
            uses_max=getattr(args, "uses", None),
            hosts=context.settings.hosts,
        )
    )
    context.print_text(created.secret_text, created.to_json(), getattr(args, "format", None))
    if context.err.isatty():
        print_join_command(created, context)
    return ExitCode.CONVERGED


def print_join_command(made: CreatedToken, context: Context) -> None:
    """Print the command to run on the other host, and when the token expires."""
    from dray.cli.views.text import format_age

    token = made.token
    uses_text = {None: "", 1: ", once"}.get(token.uses_left, f", {token.uses_left} times")
    validity = format_age(token.created_unix_s, token.expires_unix_s)
    print(f"run on the other host, within {validity}{uses_text}:", file=context.err)
    print(f"  {made.command}", file=context.err)


def _list_tokens(_args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.access import TokensView

    reply = context.call(lambda client: client.list_tokens())
    context.print_result(TokensView(reply.tokens, context.unix_s()))
    return ExitCode.CONVERGED


def _revoke_tokens(args: argparse.Namespace, context: Context) -> ExitCode:

    from dray.client import Client

    for token_id in args.tokens:
        context.call(partial(Client.remove_token, token_id=token_id))
        print(f"token {token_id}: revoked", file=context.out)
    return ExitCode.CONVERGED


_HANDLERS_BY_ACTION: Final[Mapping[str, Callable[[argparse.Namespace, Context], ExitCode]]] = {
    "create": _create_token,
    "ls": _list_tokens,
    "rm": _revoke_tokens,
}
