"""Finds the edited files of which containers have a copy; under Compose, a restart shows them."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.base.targets import find_compose_file
from dray.client import Write
from dray.compose.mounts.local_mounts import LocalFile, make_config_key
from dray.convert.wire import CONTENT_BYTES_MAX
from dray.errors import DrayError
from dray.files import DiskFiles
from dray.model import ConfigSpec, ProjectSpec, SecretSpec
from dray.views import ChangeKind

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.compose.canonical.config import CanonicalProject
    from dray.model import ServiceSpec
    from dray.views import ApplyProjectResponse

_CHANGED_KINDS: Final = (ChangeKind.UPDATED, ChangeKind.REPLACED)


@dataclass(frozen=True, slots=True)
class EditedCopies:
    """The local files that differ from their copies.

    Attributes:
        contents: A project that has only the configs and secrets of the files that were compared.
        names: The base names of the edited ones.
        users: All services that mount those.
        replaced: The users that would get new containers with them, as after a failed update.
    """

    contents: ProjectSpec
    names: tuple[str, ...] = ()
    users: frozenset[str] = frozenset()
    replaced: frozenset[str] = frozenset()


async def find_edited_copies(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    project: str,
    specs: Collection[ServiceSpec],
) -> EditedCopies:
    """Compare the files that these services mount by themselves with the cluster's copies."""
    canonical = await asyncio.to_thread(find_compose_file, args, context)
    if canonical is None:
        return EditedCopies(ProjectSpec(project))
    contents, names = await asyncio.to_thread(_read_copied_files, canonical, project, specs)
    if not names:
        return EditedCopies(contents)
    preview = await _apply(client, contents, Write(dry_run=True))
    changed = [service for service in preview.services if service.kind in _CHANGED_KINDS]
    paths = {change.path for service in changed for change in service.changes}
    edited = (name for key, name in names.items() if any(key in path for path in paths))
    users = frozenset(service.service for service in changed)
    replaced = frozenset(item.service for item in changed if item.kind is ChangeKind.REPLACED)
    return EditedCopies(contents, tuple(sorted(edited)), users, replaced)


async def warn_of_edited_copies(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    project: str,
    specs: Collection[ServiceSpec],
) -> bool:
    """Name the edited files that these services would not see in a reload; return if any is."""
    if not any(spec.task.container.configs or spec.task.container.secrets for spec in specs):
        return False
    try:
        edited = await find_edited_copies(client, context, args, project, specs)
    except DrayError as error:
        context.warn(f"warning: mounted files were not compared: {error.message}")
        return False
    for name in edited.names:
        context.warn(f"containers keep their copy of {name}; `dray up` sends yours")
    return bool(edited.names)


async def send_edits_of_server(
    client: Client, edited: EditedCopies, restarted: Collection[ServiceSpec], write: Write
) -> ApplyProjectResponse | None:
    """Restart the services that have the edited files, with them; None: nothing was sent.

    Only a server's files are sent, and only if that restarts no service besides `restarted`, and
    replaces no container that a restart keeps.
    """
    allowed = {
        spec.name
        for spec in restarted
        if not (spec.keeps_containers and spec.name in edited.replaced)
    }
    if not (edited.names and edited.users <= allowed):
        return None
    from dray.deploy.local_files import fetch_cluster_facts

    if not (await fetch_cluster_facts(client, None)).local_node_identifiers:
        return None
    return await _apply(client, edited.contents, write)


async def _apply(client: Client, contents: ProjectSpec, write: Write) -> ApplyProjectResponse:
    return await client.apply_project(contents, write, is_partial=True, updates_users=True)


def _read_copied_files(
    canonical: CanonicalProject, project: str, specs: Iterable[ServiceSpec]
) -> tuple[ProjectSpec, dict[str, str]]:
    """Return the present contents of the copied files, and each file's base name by its key."""
    configs, secrets, names = {}, {}, {}
    for spec in specs:
        container = spec.task.container
        secret_keys = {file.source for file in container.secrets}
        keys = {file.target: file.source for file in (*container.configs, *container.secrets)}
        for volume in canonical.config["services"].get(spec.name, {}).get("volumes") or ():
            path, key = volume.get("source", ""), keys.get(volume.get("target", ""))
            if volume.get("type") != "bind" or key != make_config_key(path, canonical.directory):
                continue
            if (file := _read_file(path)) is None:
                continue
            if key in secret_keys:
                secrets[key] = SecretSpec(key, f"{project}_{key}", content=file.content)
            elif file.is_secret:  # it has become private, and more users may read a config
                continue
            else:
                configs[key] = ConfigSpec(key, f"{project}_{key}", content=file.content)
            names[key] = os.path.basename(path)
    contents = ProjectSpec(project, configs=(*configs.values(),), secrets=(*secrets.values(),))
    return contents, names


def _read_file(path: str) -> LocalFile | None:
    """Return a regular file that fits a copy; `dray up` explains what is wrong with another."""
    with contextlib.suppress(DrayError, OSError):  # then its copy stays as it is
        content = DiskFiles().read(path, CONTENT_BYTES_MAX) if os.path.isfile(path) else None
        if content is not None and len(content) <= CONTENT_BYTES_MAX:
            return LocalFile(content, os.stat(path).st_mode & 0o777)
    return None
