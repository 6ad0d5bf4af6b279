"""Prepare a project's directory for Docker Compose, on a host that has left its cluster.

It copies the volumes of local paths such as ./data back to those paths, and writes an override file
with the anonymous volumes, the host names, and the secrets that `dray leave --force` has saved. It
deletes no data: what was at a path becomes PATH.before-export.
"""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import add_actions, add_compose_flags, select_files
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import FailedPrecondition, UsageError

if TYPE_CHECKING:
    from dray.host.export.project import Checkout

EXAMPLES = {"dray export compose": "put the data of this directory's project where Compose looks"}
_DEFAULT_DOCKER_HOST: Final = "unix:///var/run/docker.sock"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the action and its arguments."""
    compose = add_actions(parser).add_parser(
        "compose", help="after `dray leave`, put a project's data where `docker compose` finds it"
    )
    add_compose_flags(compose)
    compose.add_argument(
        "--force",
        action="store_true",
        help="go on although this host lacks current data, and use its replicas or old copies",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Export the project, and print the command that starts it."""
    import asyncio
    from functools import partial
    from importlib.util import find_spec
    from pathlib import Path

    is_root = sys.platform == "linux" and os.geteuid() == 0
    if not is_root or not all(map(find_spec, ("psutil", "structlog"))):
        raise FailedPrecondition("run this as root on the server that has the project's data")
    from dray.host.export.project import export_project
    from dray.host.layout import HostLayout
    from dray.machine.compose_plugin import ComposePlugin
    from dray.node.runtime.docker.adapter import DockerRuntime

    layout = HostLayout()
    if layout.node_settings_file.exists() or (layout.settings_directory / "node.env").exists():
        raise FailedPrecondition(
            "this host is still a node, so its volumes can change",
            hint='follow the guide "Return to Docker Compose", which runs `dray leave` first',
        )
    docker_host = dict(context.settings.environment).get("DOCKER_HOST") or _DEFAULT_DOCKER_HOST
    if not docker_host.startswith("unix://"):
        raise UsageError("DOCKER_HOST is not a socket of this host", hint="unset it")
    checkout, report = _load_checkout(args, context), partial(print, file=context.out)

    async def export() -> list[str]:
        runtime = DockerRuntime(Path(docker_host.removeprefix("unix://")))
        try:
            return await export_project(runtime, layout, checkout, report, is_forced=args.force)
        finally:
            await runtime.close()

    files = asyncio.run(export())
    ComposePlugin().remove()  # this host is no node, so no project is dray's
    report(f"start the project with: {_format_compose_command(args, files)}")
    return ExitCode.CONVERGED


def _load_checkout(args: argparse.Namespace, context: Context) -> Checkout:
    from dataclasses import replace

    from dray.access.secret_sources import SecretSources
    from dray.compose import Rejected, load
    from dray.compose.mounts.local_mounts import LocalMountSources
    from dray.compose.types import SecretScope
    from dray.deploy.files import build_compose_error, build_load_request
    from dray.deploy.local_files import read_mount_source
    from dray.files import DiskFiles
    from dray.host.export.project import Checkout

    environment, files = dict(context.settings.environment), DiskFiles()
    sources = SecretSources.for_inspection(environment)
    request = build_load_request(select_files(args), environment, os.getcwd(), files, sources)
    request = replace(request, secret_scope=SecretScope.INTERPOLATION, allow_ignored=True)
    loaded = load(request, files, sources)
    if isinstance(loaded, Rejected):
        raise build_compose_error(loaded.problems)
    directory = request.project_directory or os.path.dirname(request.files[0])
    local = LocalMountSources(directory, read_mount_source, loaded.local_sources)
    mounts = (mount for spec in loaded.project.services for mount in spec.task.container.mounts)
    return Checkout(loaded, directory, request.files, [*filter(local.is_local_bind_mount, mounts)])


def _format_compose_command(args: argparse.Namespace, files: Sequence[str]) -> str:
    from dray.deploy.files import DEFAULT_FILE_NAMES

    paths = [os.path.relpath(file) for file in files]
    are_default = all(path.replace(".override.", ".") in DEFAULT_FILE_NAMES for path in paths)
    values_by_flag = {
        "-f": () if are_default and not args.files else paths,
        "-p": [args.project_name],
        "--project-directory": [args.project_directory],
        "--env-file": args.env_files or (),
        "--profile": args.profiles or (),
    }
    words = ["docker", "compose"]
    for flag, values in values_by_flag.items():
        for value in filter(None, values):
            words += (flag, value)
    return shlex.join((*words, "up", "-d", "--build", "--force-recreate"))
