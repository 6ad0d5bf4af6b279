"""Compares a checkout with the read-only directories that a project uses on a server."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.cluster.mirrors import digest_contents
from dray.cluster.notices import Notice, NoticeKind
from dray.compose.mounts.directory_plan import DirectoryPlan, ShippedPath, list_server_directories
from dray.compose.mounts.local_mounts import LocalMountSources, MountSourceKind
from dray.compose.mounts.mount_plan import ClusterFacts
from dray.deploy.directories.scan import DiskSource, ScanOptions, read_version
from dray.errors import FailedPrecondition
from dray.model import ServerDirectory
from dray.views import DirectoryReport

if TYPE_CHECKING:
    from dray.client import Client


async def check_server_directories(
    client: Client,
    plan: DirectoryPlan,
    files: LocalMountSources,
    cluster: ClusterFacts,
    services: Collection[str],
) -> tuple[ClusterFacts, list[Notice]]:
    """Ask the servers about their directories; other facts than before need a new plan."""
    selected = list_server_directories(plan.project, services)
    deployed, notices = list_server_directories(cluster.deployed_project), []
    paths = {item: path for path, item in plan.server_directories.items() if item in selected}
    for directory, path in list(paths.items()):
        is_this_directory = (directory.node, directory.path) == (cluster.server_node, path)
        if is_this_directory and directory in deployed and files.read_source(path).has_content:
            del paths[directory]  # the node would read all of its files, to no purpose
            notices.append(describe_server_directory(directory, is_deployed=True))
    reports = await inspect_server_directories(client, plan.project.name, list(paths), deployed)
    for (directory, path), report in zip(paths.items(), reports, strict=True):
        is_on_this_host = directory.node == cluster.server_node
        is_same_directory = is_on_this_host and directory.path == path
        has_other_files = not is_same_directory and files.read_source(path).has_content
        problem = _explain_unreadable(report)
        if has_other_files and not problem:
            problem = await asyncio.to_thread(_compare, files, path, report)
        if not problem and is_on_this_host and has_other_files:
            # It may belong to an earlier release directory, which a deploy tool will delete.
            text = (
                f"containers still read {directory.path}, which has the same files as "
                f"{directory.key} here. Before you delete it, switch to copies with "
                f"`dray up --place {directory.key}=copy`"
            )
            notices.append(Notice(NoticeKind.SERVER_DIRECTORY_KEPT, directory.key, text))
        elif not problem:
            notices.append(describe_server_directory(directory, is_deployed=directory in deployed))
        elif directory not in deployed:
            # The daemon does not see this path, as when the caller runs in a container.
            cluster = replace(cluster, copied_paths=cluster.copied_paths | {path})
        else:
            text = (
                f"{directory.key} is not sent: containers read {directory.path} on "
                f"{directory.node}, which {problem}. Change it there, or use copies of the "
                f"checkout from now on with `dray up --place {directory.key}=copy`"
            )
            text += ", or this one with `=server`" if is_on_this_host else ""
            notices.append(Notice(NoticeKind.SERVER_DIRECTORY_KEPT, directory.key, text))
    return cluster, notices


async def inspect_server_directories(
    client: Client,
    project: str,
    directories: Sequence[ServerDirectory],
    deployed: Collection[ServerDirectory] = (),
) -> Sequence[DirectoryReport]:
    """Return a report for each directory.

    Raises:
        FailedPrecondition: One that is not deployed yet cannot be mirrored, as it is above a limit.
    """
    if not directories:
        return ()
    found = await client.locate_directories(project, server_directories=directories, dry_run=True)
    for directory, report in zip(directories, found.server_directories, strict=True):
        if report.mirror is None and directory not in deployed:
            raise FailedPrecondition(
                f"{directory.path} on {directory.node} cannot be mirrored: {report.problem}",
                hint="to use it on that node only, set `bind.create_host_path: false` on its mount",
            )
    return found.server_directories


def describe_server_directory(directory: ServerDirectory, *, is_deployed: bool = False) -> Notice:
    """Return the note that containers read a server's directory."""
    kind = NoticeKind.SERVER_DIRECTORY
    return Notice(kind, directory.path, cause=directory.node, is_deployed=is_deployed)


def _explain_unreadable(report: DirectoryReport) -> str:
    if report.mirror is None:
        return f"cannot be read: {report.problem}"
    return "no longer exists; mirrors keep its last files" if report.mirror.is_missing else ""


def _compare(files: LocalMountSources, path: str, report: DirectoryReport) -> str:
    """Return how a server's directory differs from a local one; empty: it has the same files."""
    assert report.mirror is not None
    options = ScanOptions(files.project_directory, "", sends_data=True)
    shipped = ShippedPath(path, is_file=files.read_source(path).kind is MountSourceKind.FILE)
    try:
        manifest = read_version(DiskSource(), shipped, options).manifest
    except FailedPrecondition as error:
        return f"may differ from this checkout, where it {error.message}"
    is_same = digest_contents(manifest) == report.mirror.content_digest
    return "" if is_same else "differs from this checkout"
