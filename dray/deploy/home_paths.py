"""Finds the mounts whose source is in the deployer's home directory, outside the checkout.

Under Compose, `~/.ssh:/root/.ssh:ro` lends the keys to a container on the same computer. To send
them to a cluster is something else, and each colleague who deploys would send their own.
"""

from __future__ import annotations

import contextlib
import os
import pwd
from collections.abc import Collection, Mapping
from pathlib import Path

from dray.compose import Problem
from dray.compose.mounts.local_mounts import LocalMountSources
from dray.compose.mounts.mount_plan import ClusterFacts, iter_bind_mounts, make_mount_problem
from dray.model import ProjectSpec


def find_home_mounts(
    project: ProjectSpec,
    config: Mapping[str, object],
    files: LocalMountSources,
    cluster: ClusterFacts,
) -> dict[tuple[str, str], Problem]:
    """Return the refusal of each such mount that has files, by service and target. Blocks.

    There are none on a node, where the home directory is the server's.
    """
    if cluster.local_node_identifiers or cluster.is_only_this_host or cluster.is_takeover:
        return {}
    homes, refusals = _list_homes(), {}
    for bind in iter_bind_mounts(project):
        if not files.is_local_bind_mount(bind.mount):
            continue
        problem = make_mount_problem(
            config,
            bind,
            f"{files.format_path(bind.path)} is not sent to the cluster, because it has files of "
            "your home directory that are outside the checkout",
            "copy what the service needs into the checkout, or declare a key as a secret with "
            "`file:`; for a directory of the server, write its absolute path there",
        )
        directories = [files.project_directory]
        if problem.position and os.path.isfile(problem.position.file):  # it may be an included one
            directories.append(os.path.dirname(problem.position.file))
        is_private = any(is_private_path(bind.path, home, directories) for home in homes)
        if is_private and files.read_source(bind.path).has_content:
            refusals[bind.service.name, bind.mount.target] = problem
    return refusals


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
    return {os.path.normpath(home) for home in homes if os.path.isabs(home)}
