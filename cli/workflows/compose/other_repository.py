"""Notices that the Compose file here names a project of another git repository.

Two repositories that are both deployed from `docker/` get the same project name.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from typing import TYPE_CHECKING

from dray.cli.terminal.confirm import ask_yes_no
from dray.deploy.git_remotes import are_same_repository, find_checkout, read_remotes
from dray.errors import FailedPrecondition, NotFound
from dray.files import DiskFiles

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client


async def confirm_repository(
    client: Client,
    args: argparse.Namespace,
    context: Context,
    project: str,
    *,
    deletes_volumes: bool = False,
) -> None:
    """Warn if another repository has deployed the project, and ask on a terminal.

    Raises:
        FailedPrecondition: The user declined, or there is no terminal. Then `name:` in the file
            says that the project is meant, except for the deletion of volumes.
    """
    if "canonical" not in args or args.canonical.config["name"] != project:
        return  # the user has named the project
    if not (here := await asyncio.to_thread(_read_local_remotes, args)):
        return
    try:
        deployed = (await client.get_project(project, with_environment=False)).project
    except NotFound:
        return
    there = deployed.source.git_remotes if deployed and deployed.source else ()
    if not there or are_same_repository(there, here):
        return
    text = f"project {project} was deployed from {there[0]}, not from {here[0]}"
    context.warn(f"warning: {''.join(c if c.isprintable() else '?' for c in text)}")
    is_terminal = sys.stdin.isatty() and context.err.isatty()
    is_meant = not (deletes_volumes or args.canonical.is_named_by_directory)
    may_continue = ask_yes_no(context, "Continue?") if is_terminal else is_meant
    if not may_continue:
        raise FailedPrecondition(
            "nothing was changed", hint=f"if you mean that project, add `-p {project}`"
        )


def _read_local_remotes(args: argparse.Namespace) -> tuple[str, ...]:
    directory = args.project_directory or os.path.dirname(next(iter(args.files or ()), ""))
    files = DiskFiles()
    root = find_checkout(os.path.abspath(directory), files)
    return read_remotes(root, files) if root else ()
