"""Copy files between a container and the local file system.

A copy to a service goes to all of its replicas, and a copy from it comes from the first.
The local path - is a tar archive on standard input or output.
"""

from __future__ import annotations

import argparse
import posixpath
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_index_flag, add_project_flags, parse_replica
from dray.errors import UsageError

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import CopyOptions


EXAMPLES = {"dray cp shop/web.1:/etc/nginx/nginx.conf .": "copy a file out of replica 1"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_project_flags(parser)
    add_index_flag(parser)
    parser.add_argument(
        "-a", "--archive", action="store_true", help="give the files to the container's user"
    )
    parser.add_argument("-L", "--follow-link", action="store_true", help="follow symbolic links")
    parser.add_argument("source", metavar="SOURCE", help="PATH, or [PROJECT/]SERVICE[.N]:PATH")
    parser.add_argument("target", metavar="TARGET", help="PATH, or [PROJECT/]SERVICE[.N]:PATH")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Copy the files and print their size."""
    source, target = parse_source_and_target(
        args, "dray cp ./file web:/srv/, or dray cp web:/srv/file ."
    )

    import asyncio

    return asyncio.run(_copy_files(args, context, source, target))


def parse_source_and_target(
    args: argparse.Namespace, example: str
) -> tuple[tuple[str, str] | None, tuple[str, str] | None]:
    """Return the name and path of source and target; None for the local side.

    Raises:
        UsageError: Both are local, or neither is; `example` is the hint.
    """
    source, target = _parse_remote_path(args.source), _parse_remote_path(args.target)
    if source is None and target is None:  # a relative path begins at the container's root
        source, target = (
            _parse_remote_path(text.replace(":", ":/", 1)) for text in (args.source, args.target)
        )
    if (source is None) == (target is None):
        raise UsageError(
            "exactly one of SOURCE and TARGET must have the form SERVICE:PATH",
            hint=example,
        )
    if args.target == "-" and sys.stdout.isatty():
        raise UsageError("an archive is not written to a terminal", hint="pipe it to `tar x`")
    return source, target


def _parse_remote_path(text: str) -> tuple[str, str] | None:
    """Return the name and the path of `NAME:PATH`; None for a local path."""
    name, colon, path = text.partition(":")
    is_local = not colon or not name or name[0] in "./~" or not path.startswith("/")
    return None if is_local else (name, path)


async def _copy_files(
    args: argparse.Namespace,
    context: Context,
    source: tuple[str, str] | None,
    target: tuple[str, str] | None,
) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.workflows.storage.file_lifetime import describe_lifetime
    from dray.cli.workflows.wait.started import wait_for_containers
    from dray.views import CopyOptions

    name, path = source or target or ("", "")
    service, is_out = parse_replica(name, args, context), source is not None
    async with open_client(context) as client:
        tasks = await wait_for_containers(client, context, service, is_all=not is_out)
        if args.source == "-" and len(tasks) > 1:
            raise UsageError(
                f"standard input can be copied to one replica, and {name} has {len(tasks)}",
                hint="choose one with --index",
            )
        for task in tasks:
            options = CopyOptions(
                task, path, follow_links=args.follow_link, is_for_user=args.archive
            )
            await copy_and_report(client, context, args, options, is_out=is_out)
        # With `SOURCE/.`, the directory's contents are copied, and so the name is ".".
        copied = posixpath.basename(args.source.rstrip("/"))
        if not is_out and (note := await describe_lifetime(client, service, path, copied)):
            context.warn(f"note: {note}")
    return ExitCode.CONVERGED


async def copy_and_report(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    options: CopyOptions,
    *,
    is_out: bool,
) -> None:
    """Copy between a local path and the target in `options`, and print the size."""
    from dray.cli.workflows.storage.file_copy import copy_from_container, copy_to_container

    if args.target == "-":
        async for chunk in client.copy_from_task(options):
            sys.stdout.buffer.write(chunk)
    elif args.source == "-":
        await client.copy_to_task(options, _read_stdin())
    elif is_out:
        size, destination = await copy_from_container(client, options, Path(args.target))
        print(f"{size} bytes copied from {args.source} to {destination}", file=context.out)
    else:
        size = await copy_to_container(client, args.source, options)
        print(f"{size} bytes copied to {args.target}", file=context.out)


async def _read_stdin() -> AsyncIterator[bytes]:
    import asyncio

    from dray.cli.workflows.storage.file_copy import CHUNK_BYTES

    while chunk := await asyncio.to_thread(sys.stdin.buffer.read, CHUNK_BYTES):
        yield chunk
