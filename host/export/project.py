"""Runs `dray export compose`: checks that the data is here, and puts it where Compose looks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import yaml

from dray.cluster.directories import RETIRED_NOTE
from dray.compose import Loaded
from dray.deploy.files import DEFAULT_FILE_NAMES
from dray.errors import FailedPrecondition
from dray.host.export.core import ExportPlan, LeftVolume, add_hostnames, plan_export
from dray.host.export.paths import export_path
from dray.host.export.record import read_record, write_record
from dray.host.export.secret_files import add_secrets, locate_secrets, remove_secret_files
from dray.host.layout import HostLayout
from dray.model import Mount
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_KEY,
    LABEL_VOLUME_PROJECT,
    read_last_used_unix_s,
)
from dray.node.runtime.interface import Runtime
from dray.node.volumes.capture import list_directory_users
from dray.node.volumes.capture.mounts import read_mounts
from dray.node.volumes.pool.engine_volumes import LABEL_POOL
from dray.node.volumes.project_files import list_own_paths
from dray.utils import strict_path
from dray.utils.atomic_files import write_file

_OVERRIDE_HEADER: Final = "# Written by `dray export compose`. Without it, services start empty.\n"
_EXTRA_FILE_NAME: Final = "compose.volumes.yaml"


@dataclass(frozen=True, slots=True)
class Checkout:
    """A project's files on this host.

    Attributes:
        compose_files: Their absolute paths, in the order of merging.
        local_mounts: The bind mounts of local paths.
    """

    loaded: Loaded
    directory: str
    compose_files: Sequence[str]
    local_mounts: Sequence[Mount]


async def list_left_volumes(runtime: Runtime, label: tuple[str, str]) -> list[LeftVolume]:
    """Return the volumes with a label."""
    volumes = []
    for volume in await runtime.list_volumes(label):
        labels = dict(volume.labels)
        directory = await runtime.find_volume_directory(volume.name)
        if LABEL_POOL in labels:  # a directory that was given as the pool keeps its volumes
            directory = dict(volume.options).get("device", "")
        project, key = labels.get(LABEL_VOLUME_PROJECT, ""), labels.get(LABEL_VOLUME_KEY, "")
        used_unix_s = max(read_last_used_unix_s(volume), volume.created_unix_s)
        volumes.append(LeftVolume(volume.name, project, key, directory, used_unix_s))
    return volumes


async def export_project(
    runtime: Runtime,
    layout: HostLayout,
    checkout: Checkout,
    report: Callable[[str], None],
    *,
    is_forced: bool,
) -> list[str]:
    """Export a project's data, and return the Compose files to start it with.

    Raises:
        FailedPrecondition: Data is missing or in use; nothing has changed.
    """
    project, record = checkout.loaded.project, await asyncio.to_thread(read_record, layout)
    plan = plan_export(
        project,
        checkout.directory,
        [m for m in checkout.local_mounts if str(Path(m.source)) not in record.bind_paths],
        await list_left_volumes(runtime, (LABEL_VOLUME_PROJECT, project.name)),
        existing_names=[v.name for v in project.volumes if await runtime.volume_exists(v.name)],
        nodes_by_source=record.current_nodes.get(project.name, {}),
    )
    declared, saved = checkout.loaded.declared_services, frozenset(record.saved_secrets)
    add_hostnames(plan, project, declared, record.hostnames.get(project.name, {}))
    duplicates = await asyncio.to_thread(
        add_secrets, plan, checkout.loaded, locate_secrets(layout), saved
    )
    if plan.problems and not is_forced:
        raise FailedPrecondition(
            "\n  ".join((f"this host lacks data of project {project.name}:", *plan.problems)),
            hint="check the project's name, or add --force to go on with what is here",
        )
    for line in (*(f"warning: {problem}" for problem in plan.problems), *plan.notes):
        report(line)
    copies, current = await asyncio.to_thread(_select_copies, plan, record.exported_paths, report)
    for place in copies:
        if users := await list_directory_users(runtime, str(place), writers_only=False):
            raise FailedPrecondition(f"{users[0].name} uses {place}", hint="stop it first")
    for place, volume in copies.items():
        kept = await asyncio.to_thread(_list_kept_paths, checkout, place, current)
        aside = await export_path(volume, place, kept)
        await asyncio.to_thread(_locate_retired_note(place, volume).unlink, missing_ok=True)
        record.exported_paths[volume.name] = str(place)
        await asyncio.to_thread(write_record, layout, record)
        remark = f"; what was there is now {aside}" if aside else ""
        report(f"{volume.source}: copied from the volume {volume.name}{remark}")
    files = list(checkout.compose_files)
    if plan.override:
        files.append(await asyncio.to_thread(_write_override, checkout, plan.override))
        report(f"wrote {files[-1]}, which Compose needs to find the data; keep it")
    # With a duplicate, a later export would undo a change of the project's own file.
    root = locate_secrets(layout)
    if projects := await asyncio.to_thread(remove_secret_files, root, duplicates):
        report(
            f"{root} still has unencrypted secrets of {', '.join(projects)}; delete the "
            "directories of projects that Compose is not to run here"
        )
    return list(dict.fromkeys(files))


def _select_copies(
    plan: ExportPlan, exported_paths: Mapping[str, str], report: Callable[[str], None]
) -> tuple[dict[Path, LeftVolume], list[Path]]:
    """Return the volumes to copy by their real paths, parents first, and the paths that stay."""
    copies, current = {}, []
    for path, volume in plan.paths.items():
        place = Path(path).resolve()
        if not strict_path.lexists(volume.data_path):
            raise FailedPrecondition(f"{volume.data_path}, the data of {volume.source}, is missing")
        exists = strict_path.exists(place)
        is_filled = any(place.iterdir()) if strict_path.isdir(place) else exists and volume.is_file
        is_filled &= not strict_path.exists(_locate_retired_note(place, volume))
        is_in_place = exists and place.samefile(volume.data_path)
        if is_in_place or (is_filled and exported_paths.get(volume.name) == str(place)):
            report(f"{volume.source}: has its data already")
            current.append(place)
        elif is_filled and path in plan.read_only_paths:  # `:ro` may have left the volume unused
            report(f"{volume.source}: is read-only, and stays; dray's copy is {volume.data_path}")
        else:
            copies[place] = volume
    return dict(sorted(copies.items())), current


def _locate_retired_note(place: Path, volume: LeftVolume) -> Path:
    return Path(f"{place}.{RETIRED_NOTE}") if volume.is_file else place / RETIRED_NOTE


def _list_kept_paths(checkout: Checkout, place: Path, current: Iterable[Path]) -> set[Path]:
    """Return what a volume must not replace: the project's own files, current data, and disks."""
    own = list_own_paths(Path(checkout.directory), checkout.compose_files, checkout.loaded.config)
    kept = {path.resolve() for path in own}
    kept |= {Path(mount.path) for mount in read_mounts()}
    return kept | {path for path in (place / ".git", *current) if strict_path.lexists(path)}


def _write_override(checkout: Checkout, override: Mapping[str, Any]) -> str:
    """Write the file, under the name that Compose reads by default if that is free."""
    first, *others = map(Path, checkout.compose_files)
    default = first.with_suffix(f".override{first.suffix}")
    path = Path(checkout.directory, _EXTRA_FILE_NAME)
    if first.name in DEFAULT_FILE_NAMES and not others and not strict_path.lexists(default):
        path = default
    content = (_OVERRIDE_HEADER + yaml.safe_dump(dict(override))).encode()
    if strict_path.exists(path) and path.read_bytes() != content:
        raise FailedPrecondition(f"{path} exists", hint="rename it, and run the command again")
    write_file(path, content, 0o644)
    return str(path)
