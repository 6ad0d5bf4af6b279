"""Choose the cluster that commands connect to, among those that you have logged in to.

`dray --context NAME COMMAND` uses another cluster for one command.
"""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, Final

from dray.cli.base.arguments import add_actions, add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import UsageError

EXAMPLES = {
    "dray context ls": "list the clusters that you have logged in to",
    "dray context use staging": "send all later commands to staging",
    "dray context show production": "show the details of one context",
    "dray context renew": "renew the certificate of the current context",
    "dray context rm staging": "delete a context and its key",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    add_format_flag(actions.add_parser("ls", help="list the clusters that you have logged in to"))
    use = actions.add_parser("use", help="use this cluster from now on")
    use.add_argument("name", metavar="NAME")
    show = actions.add_parser("show", help="show the current context, or another one")
    show.add_argument("name", nargs="?", metavar="NAME")
    add_format_flag(show)
    renew = actions.add_parser(
        "renew", help="renew your certificate now; commands also renew it once a day"
    )
    renew.add_argument("name", nargs="?", metavar="NAME")
    remove = actions.add_parser("rm", help="remove contexts, with their keys")
    remove.add_argument("names", nargs="+", metavar="NAME")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    return _HANDLERS_BY_ACTION[args.action](args, context)


def _list_contexts(_args: argparse.Namespace, context: Context) -> ExitCode:
    saved_contexts = []
    for name in context.saved_contexts.list_names():
        try:
            saved_contexts.append(context.saved_contexts.read(name))
        except UsageError as error:
            context.warn(str(error))
    _print_contexts(saved_contexts, context)
    return ExitCode.CONVERGED


def _print_contexts(saved_contexts: list[Any], context: Context) -> None:
    from dray.cli.views.access import ContextsView

    current = context.settings.context
    context.print_result(
        ContextsView(saved_contexts, current.name if current else "", context.unix_s())
    )


def _use_context(args: argparse.Namespace, context: Context) -> ExitCode:
    saved = context.saved_contexts.read(args.name)
    context.saved_contexts.set_current(saved.name)
    print(f"context {saved.name}: in use", file=context.out)
    for variable in ("DRAY_CONTEXT", "DRAY_HOST", "DRAY_TLS_CERT"):
        if dict(context.settings.environment).get(variable):
            context.warn(f"{variable} is set and takes precedence: `unset {variable}`")
    return ExitCode.CONVERGED


def _select_context(args: argparse.Namespace, context: Context) -> Any:
    """Return the named context, or the current one."""
    if args.name:
        return context.saved_contexts.read(args.name)
    if context.settings.problem is not None:
        raise context.settings.problem
    if context.settings.context is None:
        raise UsageError("no context is in use", hint="`dray login` creates one")
    return context.settings.context


def _show_context(args: argparse.Namespace, context: Context) -> ExitCode:
    _print_contexts([_select_context(args, context)], context)
    return ExitCode.CONVERGED


def _renew_context(args: argparse.Namespace, context: Context) -> ExitCode:

    from dray.cli.base.connection import call_cluster
    from dray.cli.views.text import format_timestamp
    from dray.contexts.renewal import renew_context_certificate

    saved = _select_context(args, context)
    if context.settings.context == saved:  # `--host` may name where the cluster is now
        saved = dataclasses.replace(saved, hosts=context.settings.hosts)
    settings = dataclasses.replace(
        context.settings,
        hosts=saved.hosts,
        tls_cert=saved.cert_path,
        tls_key=saved.key_path,
        tls_ca=saved.ca_path,
        context=saved,
        problem=None,
    )
    changed = call_cluster(
        dataclasses.replace(context, settings=settings),
        lambda client: renew_context_certificate(client, saved, context.saved_contexts),
    )
    print(
        f"context {saved.name}: renewed until {format_timestamp(changed.cert_expires_unix_s)}",
        file=context.out,
    )
    return ExitCode.CONVERGED


def _remove_contexts(args: argparse.Namespace, context: Context) -> ExitCode:
    for name in args.names:
        context.saved_contexts.remove(name)
        print(f"context {name}: removed", file=context.out)
    return ExitCode.CONVERGED


_HANDLERS_BY_ACTION: Final[Mapping[str, Callable[[argparse.Namespace, Context], ExitCode]]] = {
    "ls": _list_contexts,
    "use": _use_context,
    "show": _show_context,
    "renew": _renew_context,
    "rm": _remove_contexts,
}
