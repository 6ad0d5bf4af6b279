"""Finds the mounts and configs from the deployer's home directory, outside the checkout.

Under Compose, a mount of `~/.ssh` lends the keys to a container on the same computer. To send
them to a cluster is something else, and each colleague who deploys would send their own.
"""

from __future__ import annotations

import contextlib
import os
import pwd
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from dray.compose import Position, Problem
from dray.compose.mounts.local_mounts import LocalMountSources
from dray.compose.mounts.mount_plan import ClusterFacts, iter_bind_mounts, make_mount_problem
from dray.compose.parse.tree import mark_at
from dray.model import ProjectSpec

_REASON: Final = (
    "is not sent to the cluster, because it has files of your home directory that are outside the "
    "checkout"
)
_HINT: Final = (
    "copy what the service needs into the checkout, or declare a key as a secret with `file:`; if "
    "the checkout has no .git, run `git init` at its top"
)


def find_home_mounts(
    project: ProjectSpec,
    config: Mapping[str, object],
    files: LocalMountSources,
    cluster: ClusterFacts,
) -> dict[tuple[str, str], Problem]:
    """Return the refusal of each such mount that has files, by service and target. Blocks.

    There are none on a node, where the home directory is the server's.
    """
    if _is_on_node(cluster):
        return {}
    refusals = {}
    for bind in iter_bind_mounts(project):
        if not files.is_local_bind_mount(bind.mount):
            continue
        problem = make_mount_problem(
            config,
            bind,
            f"{files.format_path(bind.path)} {_REASON}",
            f"{_HINT}; for a directory of the server, write its absolute path there",
        )
        is_private = _is_in_a_home(bind.path, files.project_directory, problem.position)
        if is_private and files.read_source(bind.path).has_content:
            refusals[bind.service.name, bind.mount.target] = problem
    return refusals


def find_home_configs(
    project: ProjectSpec, config: Mapping[str, Any], project_directory: str, cluster: ClusterFacts
) -> tuple[Problem, ...]:
    """Return the refusal of each such config; unlike a secret, it is stored as it is. Blocks."""
    refusals = []
    for spec in () if _is_on_node(cluster) else project.configs:
        path = ((config.get("configs") or {}).get(spec.key) or {}).get("file")
        mark = mark_at(config, ("configs", spec.key, "file"))
        position = Position(*mark) if mark else None
        if path and spec.content and _is_in_a_home(path, project_directory, position):
            refusals.append(
                Problem(position, f"configs.{spec.key}.file", f"{path} {_REASON}", _HINT)
            )
    return tuple(refusals)


def _is_on_node(cluster: ClusterFacts) -> bool:
    return bool(cluster.local_node_identifiers) or cluster.is_only_this_host or cluster.is_takeover


def _is_in_a_home(path: str, project_directory: str, position: Position | None) -> bool:
    directories = [project_directory]
    if position and os.path.isfile(position.file):  # it may be an included one
        directories.append(os.path.dirname(position.file))
    return any(is_private_path(path, home, directories) for home in _list_homes())


def is_private_path(path: str, home: str, directories: Collection[str]) -> bool:
    """Return whether a path has files of a home directory, outside the checkouts. Blocks.

    Args:
        directories: Those of the project and of the Compose file that has the mount.
    """
    # Both spellings count: `./keys` may be a link to `~/.ssh`, and `~/.ssh` one to another disk.
    real_path, real_home = Path(os.path.realpath(path)), Path(os.path.realpath(home))
    spellings = {Path(path), real_path}
    homes = {Path(home), real_home}
    checkouts = {
        _find_checkout(Path(spelling), homes)
        for directory in directories
        for spelling in (directory, os.path.realpath(directory))
    }
    own = [checkout for checkout in checkouts if not _contains(checkout, homes)]
    if any(map(real_path.is_relative_to, own)):
        return False
    for spelling in spellings:
        if _contains(spelling, homes):
            return True
        if any(map(spelling.is_relative_to, own)):
            continue
        for parent in filter(spelling.is_relative_to, homes):
            # A project that is the home directory has all of it, except the programs' own files.
            is_hidden = spelling.relative_to(parent).parts[0].startswith(".")
            if is_hidden or not any(map(spelling.is_relative_to, checkouts)):
                return True
    return False


def _find_checkout(directory: Path, homes: Collection[Path]) -> Path:
    """Return the outermost git checkout around a directory, or else the directory itself.

    A home directory is no checkout, even if it keeps its settings in git.
    """
    candidates = (path for path in reversed(directory.parents) if not _contains(path, homes))
    return next((path for path in candidates if os.path.lexists(path / ".git")), directory)


def _contains(directory: Path, paths: Collection[Path]) -> bool:
    return any(path.is_relative_to(directory) for path in paths)


def _list_homes() -> set[str]:
    """Return `$HOME` and the account's directory, which differ in some CI jobs."""
    homes = {os.path.expanduser("~")}
    with contextlib.suppress(KeyError):  # a container's user may have no account
        homes.add(pwd.getpwuid(os.getuid()).pw_dir)
    # Docker sets HOME to / for such a user.
    return {os.path.normpath(home) for home in homes if os.path.isabs(home)} - {"/"}
