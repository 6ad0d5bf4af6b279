"""Implements the client's calls for syncs, which deploy projects from git branches."""

from __future__ import annotations

from collections.abc import Mapping

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write
from dray.convert import to_proto
from dray.utils.partial_update import set_fields


class GitSyncCalls(UnaryCalls):
    """The calls of a client for syncs."""

    async def set_sync(
        self,
        project: str,
        spec: views.SyncSpec,
        credentials: views.SyncCredentials | None = None,
        write: Write = DEFAULT_WRITE,
        *,
        user: str = "",
        replace: bool = False,
    ) -> views.SetSyncResponse:
        """Keep a project at what a git branch says.

        Args:
            project: The project.
            spec: The repository, branch and files.
            credentials: The repository's secrets; those of a replaced sync are never kept.
            write: Write options; `if_revision` is the sync's.
            user: The user whose rights the sync has; empty: the caller's. Only an admin may name
                another.
            replace: Proceed although the project, or a sync of it, exists.
        """
        request = cluster_pb2.SetSyncRequest(
            project=project,
            spec=to_proto(spec, cluster_pb2.SyncSpec),
            credentials=to_proto(
                credentials or views.SyncCredentials(), cluster_pb2.SyncCredentials
            ),
            user=user,
            replace=replace,
        )
        return await self._call_write(request, write, views.SetSyncResponse)

    async def update_sync(
        self,
        project: str,
        changes: Mapping[str, object],
        write: Write = DEFAULT_WRITE,
        *,
        user: str = "",
    ) -> views.UpdateSyncResponse:
        """Change single options of a sync; the others, and its credentials, stay.

        Args:
            project: The sync's project.
            changes: New values, by field of `SyncSpec` or `SyncCredentials`; an empty one clears.
            write: Write options; `if_revision` is the sync's.
            user: The user whose rights the sync gets; empty: it keeps its user.
        """
        request = cluster_pb2.UpdateSyncRequest(
            project=project,
            spec=to_proto(set_fields(views.SyncSpec(""), changes), cluster_pb2.SyncSpec),
            credentials=to_proto(
                set_fields(views.SyncCredentials(), changes), cluster_pb2.SyncCredentials
            ),
            changed=sorted(changes),
            user=user,
        )
        return await self._call_write(request, write, views.UpdateSyncResponse)

    async def list_syncs(self, project: str = "") -> views.ListSyncsResponse:
        """Return all syncs, or one project's, with their states and drift."""
        request = cluster_pb2.ListSyncsRequest(project=project)
        return await self._call(request, views.ListSyncsResponse)

    async def get_build_log(self, project: str, cursor: str = "") -> views.GetBuildLogResponse:
        """Return the log of a sync's latest build, or what follows the last response's cursor."""
        request = cluster_pb2.GetBuildLogRequest(project=project, cursor=cursor)
        return await self._call(request, views.GetBuildLogResponse)

    async def pause_sync(
        self, project: str, write: Write = DEFAULT_WRITE, *, is_paused: bool = True
    ) -> views.PauseSyncResponse:
        """Pause a sync, or resume it."""
        request = cluster_pb2.PauseSyncRequest(project=project, is_paused=is_paused)
        return await self._call_write(request, write, views.PauseSyncResponse)

    async def run_sync(
        self, project: str, write: Write = DEFAULT_WRITE, *, force: bool = False
    ) -> views.RunSyncResponse:
        """Make a sync fetch its branch now; `force` overwrites drift and retries a rollback."""
        request = cluster_pb2.RunSyncRequest(project=project, force=force)
        return await self._call_write(request, write, views.RunSyncResponse)

    async def remove_sync(
        self, project: str, write: Write = DEFAULT_WRITE
    ) -> views.RemoveSyncResponse:
        """Remove a sync and its credentials; the project keeps running."""
        request = cluster_pb2.RemoveSyncRequest(project=project)
        return await self._call_write(request, write, views.RemoveSyncResponse)
