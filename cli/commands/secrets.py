"""Rotate the key that encrypts secrets in etcd.

Run `dray secrets rotate`. When `dray secrets show` reports that nothing needs the old key, run
`dray secrets rotate --finish`.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from typing import Any, Final

from dray.cli.command_line.arguments import add_format
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions: Any = parser.add_subparsers(
        title="actions", metavar="ACTION", dest="action", required=True
    )
    add_format(actions.add_parser("show", help="list the keys, and the progress of a replacement"))
    rotate = actions.add_parser("rotate", help="create a new key, and encrypt all secrets with it")
    rotate.add_argument(
        "--finish",
        action="store_true",
        help="remove the older keys; refused while one is needed or a manager is off",
    )


def run(given: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    return _ACTIONS[given.action](given, context)


def _show(_given: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.connection import ask
    from dray.cli.views.secrets_keys import SecretsKeysView
    from dray.clock import SystemClock

    reply = ask(context, lambda client: client.get_secrets_keys())
    context.show(SecretsKeysView(reply, SystemClock().unix_s()))
    return ExitCode.CONVERGED


def _rotate(given: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.connection import ask

    if given.finish:
        kept = ask(context, lambda client: client.retire_secrets_keys()).keys[0]
        print(f"key {kept.number:08x}: the only key now", file=context.out)
        return ExitCode.CONVERGED
    new = ask(context, lambda client: client.rotate_secrets_key()).keys[0]
    print(f"key {new.number:08x}: encrypts as soon as all schedulers have it", file=context.out)
    context.warn(
        "when `dray secrets show` says that nothing is left: `dray secrets rotate "
        "--finish`, then make a new backup"
    )
    return ExitCode.CONVERGED


_ACTIONS: Final[Mapping[str, Callable[[argparse.Namespace, Context], ExitCode]]] = {
    "show": _show,
    "rotate": _rotate,
}
