"""Rotate the certificate authority (CA) of nodes and users, and the CA of etcd.

Run `dray cluster ca replace`. When `dray cluster ca show` lists no node or user that needs the old
CA, run `dray cluster ca replace --finish`.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from typing import Final

from dray.cli.base.arguments import add_actions, add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import UsageError

EXAMPLES = {
    "dray cluster ca show": "see who still depends on an old CA",
    "dray cluster ca replace": "start a CA rotation",
    "dray cluster ca replace --finish": "stop trusting the old CA",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    add_format_flag(actions.add_parser("show", help="list the CAs, and who still needs an old one"))
    replace = actions.add_parser(
        "replace",
        help=("create a new CA; nodes and users renew their certificates automatically"),
    )
    replace.add_argument(
        "--finish",
        action="store_true",
        help="stop trusting the old CAs; refused while nodes need them",
    )
    replace.add_argument(
        "--force",
        action="store_true",
        help="with --finish: even if nodes still need them; those must join again",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    return _HANDLERS_BY_ACTION[args.action](args, context)


def _show_cas(_args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.ca_status import AuthorityView

    reply = context.call(lambda client: client.get_authority())
    context.print_result(AuthorityView(reply, context.unix_s()))
    return ExitCode.CONVERGED


def _rotate_ca(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.contexts.renewal import renew_context_certificate
    from dray.views.text import pluralize

    if args.force and not args.finish:
        raise UsageError("--force requires --finish")
    if not args.finish:
        replaced = context.call(lambda client: client.replace_authority())
        new = replaced.authorities[0]
        print(f"CA {new.authority_id}: signs new certificates from now on", file=context.out)
        if replaced.managers:
            context.warn(
                "etcd's members keep their own CA, because etcd or the scheduler has not "
                "restarted since the last replacement or was started by an older release, at "
                f"{', '.join(replaced.managers)}. To replace it as well, run `systemctl restart "
                "dray-etcd dray-scheduler` there, then this command again"
            )
        context.warn(
            "nodes renew their certificates within 5 minutes, users when they next use "
            "dray; then: `dray cluster ca replace --finish`"
        )
        return ExitCode.CONVERGED
    if (saved := context.settings.context) is not None:  # renew first, or this user is locked out
        contexts = context.saved_contexts
        context.call(lambda client: renew_context_certificate(client, saved, contexts))
    reply = context.call(lambda client: client.retire_authorities(force=args.force))
    print(f"CA {reply.authorities[0].authority_id}: the only trusted one", file=context.out)
    if reply.nodes:
        context.warn(f"these nodes have to join again: {', '.join(reply.nodes)}")
    if reply.users:
        context.warn(f"these users may have to log in again: {', '.join(reply.users)}")
    if reply.tokens:
        context.warn(
            f"{pluralize(len(reply.tokens), 'older token')} no longer valid: create new ones"
        )
    if reply.managers:
        context.warn("etcd's members restart one at a time, to drop the old CA")
    return ExitCode.CONVERGED


_HANDLERS_BY_ACTION: Final[Mapping[str, Callable[[argparse.Namespace, Context], ExitCode]]] = {
    "show": _show_cas,
    "replace": _rotate_ca,
}
