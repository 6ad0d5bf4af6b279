"""List or remove the registry logins that a project has stored.

`dray up` stores your `docker login` for the registries that the project's file names, so that nodes
can pull at any time. A login that is removed here returns with the next deployment from a computer
that has it, or from a git sync that was given it.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_actions, add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, resolve_project
from dray.errors import NotFound

if TYPE_CHECKING:
    from dray.client import Client

EXAMPLES = {
    "dray registry ls -p shop": "list the registries for which shop has a login",
    "dray registry rm -p shop registry.example.com": "remove a login that was revoked",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    listing = actions.add_parser("ls", help="list the stored logins; never their passwords")
    add_project_flags(listing)
    add_format_flag(listing)
    removal = actions.add_parser("rm", help="remove a stored login; no container restarts")
    removal.add_argument("registry", metavar="REGISTRY", help="its host, such as docker.io")
    add_project_flags(removal)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    from dray.cli.views.pulls import LoginsView

    project = resolve_project(args, context)
    if args.action == "rm":
        context.call(lambda client: _remove_login(client, project, args.registry))
        context.warn(f"the login of {project} for {args.registry} is removed")
    else:
        logins = context.call(lambda client: client.list_registry_logins(project)).logins
        context.print_result(LoginsView(project, logins, context.unix_s()))
    return ExitCode.CONVERGED


async def _remove_login(client: Client, project: str, registry: str) -> None:
    from dray.model import ProjectSpec

    stored = [login.registry for login in (await client.list_registry_logins(project)).logins]
    if registry not in stored:
        raise NotFound(
            f"project {project} has no login for {registry}",
            hint=f"its logins: {', '.join(stored) or 'none'}",
        )
    await client.apply_project(
        ProjectSpec(project), is_partial=True, registry_credentials={registry: b""}
    )
