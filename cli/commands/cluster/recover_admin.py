"""Log in as an admin without a token. Run it as root, on any manager.

It logs in as `admin`, or as `recovered-admin` if that user was removed or demoted. Other logins
stay valid. `dray events` and the scheduler's log record the recovery.
"""

from __future__ import annotations

import argparse
import os

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import FailedPrecondition

EXAMPLES = {"dray cluster recover-admin": "log in after every admin's login has expired"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "--name", help="name of the context (default: as before, or this manager's address)"
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Create a token through the local etcd, and log in with it."""
    import asyncio

    from dray.cli.workflows.access.login import open_context_store, redeem_login_token

    if os.geteuid() != 0:
        raise FailedPrecondition(
            "only root on a manager can recover admin access",
            hint="sudo dray cluster recover-admin",
        )
    from dray.host.admin_recovery import create_admin_token
    from dray.host.layout import HostLayout

    contexts = open_context_store(context, args.name)
    address, token = asyncio.run(create_admin_token(HostLayout()))
    return redeem_login_token(context, contexts, address, token, args.name)
