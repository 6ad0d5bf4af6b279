"""Compares a deployed project with its Compose file, for `down`, `stop`, `start` and `restart`.

As in `docker compose`, they leave out the services that the file and its active profiles do not
have. Where only a name selects the project, they act on all of it.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from dray.cli.base.targets import get_declared_services
from dray.errors import DrayError, FailedPrecondition

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.compose import Loaded
    from dray.model import ServiceSpec
    from dray.views import ServiceSelection


def load_local_project(
    args: argparse.Namespace, context: Context, project: str, *, must_be_valid: bool = False
) -> Loaded | None:
    """Return the project's file without secrets; None: the command uses none, or it is invalid.

    As in `docker compose`, `-p` without `-f` means the deployed project alone.

    Raises:
        DrayError: With `must_be_valid`, there is a file that cannot be loaded.
    """
    if not args.files and (args.project_name or any("/" in name for name in args.services)):
        return None
    from dray.access.secret_sources import SecretSources
    from dray.cli.base.arguments import select_files
    from dray.compose import Rejected, load
    from dray.compose.types import SecretScope
    from dray.deploy.files import build_load_request
    from dray.files import DiskFiles

    environment, files = dict(context.settings.environment), DiskFiles()
    sources = SecretSources.for_inspection(environment)
    selection = select_files(argparse.Namespace(**vars(args) | {"allow_ignored": True}))
    try:
        request = build_load_request(selection, environment, str(Path.cwd()), files, sources)
    except DrayError as error:
        if must_be_valid and error.context.get("missing") != "file":
            raise
        return None  # the command also works without the file
    if any(Path(path).is_fifo() for path in (*request.files, *(request.env_files or ()))):
        return None  # it may have been read for the project's name
    loaded = load(replace(request, secret_scope=SecretScope.INTERPOLATION), files, sources)
    if must_be_valid and isinstance(loaded, Rejected):
        raise FailedPrecondition(f"the Compose file cannot be loaded: {loaded.problems[0]}")
    return None if isinstance(loaded, Rejected) or loaded.project.name != project else loaded


def includes_orphans(args: argparse.Namespace, local: Loaded) -> bool:
    """Return whether a command has `--remove-orphans`, and it or its variable is set."""
    from dray.compose.variables import is_enabled

    return "remove_orphans" in args and (
        args.remove_orphans or is_enabled(local.compose_variables, "COMPOSE_REMOVE_ORPHANS")
    )


async def read_selection(
    args: argparse.Namespace, context: Context, project: str
) -> tuple[ServiceSelection | None, bool]:
    """Return the services of the project's file, if any is used, and `includes_orphans`."""
    import asyncio

    from dray.views import ServiceSelection

    declared = get_declared_services(args)
    is_plain = not any(item.get("profiles") or item.get("pre_start") for item in declared.values())
    # Converting the file takes a fifth of a command's start.
    if declared and is_plain and "remove_orphans" not in args:
        return ServiceSelection(tuple(declared)), False
    local = await asyncio.to_thread(load_local_project, args, context, project)
    return (build_selection(local), includes_orphans(args, local)) if local else (None, False)


def build_selection(local: Loaded) -> ServiceSelection:
    """Return the services of a file, and the volumes of the active ones."""
    from dray.views import ServiceSelection

    active = {service.name for service in local.project.services}
    return ServiceSelection(
        tuple(sorted(active)),
        tuple(sorted(list_volume_keys(local.project.services))),
        tuple(sorted(local.declared_services - active)),
    )


def list_volume_keys(services: Iterable[ServiceSpec]) -> set[str]:
    """Return the named volumes that services mount."""
    from dray.model import MountKind

    mounts = (mount for spec in services for mount in spec.task.container.mounts)
    return {mount.source for mount in mounts if mount.kind is MountKind.VOLUME and mount.source}
