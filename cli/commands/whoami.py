"""Show your user name and role."""

from __future__ import annotations

import argparse

from dray.cli.command_line.arguments import add_format
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the verb's arguments."""
    add_format(parser)


def run(_given: argparse.Namespace, context: Context) -> ExitCode:
    """Query the cluster, since the role may have changed after the login."""
    import re

    from dray.access.authority import signed_by, valid_until_unix_s
    from dray.cli.connection import ask
    from dray.cli.views.access import SelfView
    from dray.errors import FailedPrecondition

    reply = ask(context, lambda client: client.list_users())
    settings = context.settings
    files = settings.tls_files
    shown = None if files is None else files.read()
    authorities = re.findall(rb"-----BEGIN.*?-----END[^\n]*", shown.ca if shown else b"", re.S)
    found = signed_by(shown.cert, authorities) if shown else None
    name = found.identity.name if found and found.identity else ""
    user = next((each for each in reply.users if each.name == name), None)
    if user is None or shown is None:
        raise FailedPrecondition(
            "you are not logged in: this connection has no user's certificate",
            hint="`dray login` gets one; a cluster made with `dray init --etcd` has no users, "
            "and everybody who can connect to it may do everything",
        )
    cluster_id = reply.header.cluster_id or ""
    name = settings.context.name if settings.context else ""
    context.show(SelfView(user, cluster_id, name, valid_until_unix_s(shown.cert)))
    return ExitCode.CONVERGED
