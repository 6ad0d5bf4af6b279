"""Show your user name and role."""

from __future__ import annotations

import argparse
import re

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import FailedPrecondition

EXAMPLES = {"dray --context production whoami": "show your role in production"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_format_flag(parser)


def run(_args: argparse.Namespace, context: Context) -> ExitCode:
    """Query the cluster, since the role may have changed after the login."""
    from dray.access.authority import verify_issuer
    from dray.access.certificate_info import valid_until_unix_s
    from dray.cli.views.access import WhoamiView

    reply = context.call(lambda client: client.list_users())
    settings = context.settings
    files = settings.tls_files
    tls = None if files is None else files.read()
    authorities = re.findall(rb"-----BEGIN.*?-----END[^\n]*", tls.ca if tls else b"", re.S)
    verified = verify_issuer(tls.cert, authorities) if tls else None
    name = verified.identity.name if verified and verified.identity else ""
    if settings.key_login and (session := settings.key_login.session):
        name, tls = session.user, session.tls
    user = next((user for user in reply.users if user.name == name), None)
    if user is None or tls is None:
        raise FailedPrecondition(
            "you are not logged in: this connection has no user's certificate",
            hint="`dray login` gets one; a cluster made with `dray init --etcd` has no users, "
            "and everybody who can connect to it may do everything",
        )
    cluster_id = reply.header.cluster_id or ""
    name = settings.context.name if settings.context else ""
    context.print_result(WhoamiView(user, cluster_id, name, valid_until_unix_s(tls.cert)))
    return ExitCode.CONVERGED
