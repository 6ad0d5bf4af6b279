"""Implements the client's calls for taking over projects of `docker compose`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from dray import views
from dray.api.v1 import cluster_pb2, directories_pb2, spec_pb2
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write
from dray.convert import to_proto

if TYPE_CHECKING:
    from dray.model import ProjectSource, ProjectSpec

_NODE_EXTRA_S: Final = 25.0  # the leader waits for nodes
_START_EXTRA_S: Final = 150.0


class TakeoverCalls(UnaryCalls):
    """The takeover calls of a client."""

    async def list_compose_projects(
        self, name: str = "", *, node: str = ""
    ) -> views.ListComposeProjectsResponse:
        """List the projects of `docker compose` that have containers on the nodes."""
        request = cluster_pb2.ListComposeProjectsRequest(name=name, node=node)
        return await self._call(request, views.ListComposeProjectsResponse, extra_s=_NODE_EXTRA_S)

    async def read_compose_file(
        self, node: str, path: str, bytes_max: int = 0, *, is_mounted: bool = False
    ) -> views.ReadComposeFileResponse:
        """Return what is at an absolute path on a node, with up to 3 MB of a file's content."""
        request = cluster_pb2.ReadComposeFileRequest(
            node=node, path=path, bytes_max=bytes_max, is_mounted=is_mounted
        )
        return await self._call(request, views.ReadComposeFileResponse, extra_s=_NODE_EXTRA_S)

    async def start_takeover(
        self,
        project: ProjectSpec,
        node: str,
        write: Write = DEFAULT_WRITE,
        *,
        timeout_s: float = 300.0,
        built_services: Sequence[str] = (),
        directories: Sequence[views.DirectoryClaim] = (),
        accepts_differences: bool = False,
        registry_credentials: Mapping[str, bytes] | None = None,
        source: ProjectSource | None = None,
        omits_plugin: bool = False,
        leaves_login: bool | None = None,
    ) -> views.StartTakeoverResponse:
        """Deploy a project in place of its containers of `docker compose`; does not wait.

        Args:
            project: The project as its files have it, at most 4 MiB with its configs and secrets.
            node: The node of the containers.
            write: Write options; with `dry_run` only the plan is returned.
            timeout_s: How long the project's tasks may take to serve, before Compose's containers
                run again.
            built_services: The services whose images `dray up` builds.
            directories: The paths on the node that its local directories stand for.
            accepts_differences: Go on although it differs from the containers.
            registry_credentials: Credentials for the registries of the project's images, as in
                `apply_project`.
            source: The files that the project was loaded from, as in `apply_project`.
            omits_plugin: Do not make `docker compose` on the node run `dray compose`.
            leaves_login: Leave a login on the node for the users of its Docker socket. None: do so
                on a manager, and refuse the takeover on a worker.
        """
        request = cluster_pb2.StartTakeoverRequest(
            project=to_proto(project, spec_pb2.ProjectSpec),
            source=to_proto(source, spec_pb2.ProjectSource) if source else None,
            node=node,
            built_services=built_services,
            directories=[to_proto(claim, directories_pb2.DirectoryClaim) for claim in directories],
            timeout_s=timeout_s,
            accepts_differences=accepts_differences,
            omits_plugin=omits_plugin,
            omits_login=leaves_login is False,
            accepts_login=leaves_login is True,
        )
        for registry, auth in sorted((registry_credentials or {}).items()):
            request.registry_credentials.add(registry=registry, auth=auth)
        return await self._call_write(
            request, write, views.StartTakeoverResponse, extra_s=_START_EXTRA_S
        )

    async def get_takeover(self, project: str) -> views.GetTakeoverResponse:
        """Return a project's latest takeover."""
        request = cluster_pb2.GetTakeoverRequest(project=project)
        return await self._call(request, views.GetTakeoverResponse)

    async def set_node_login(
        self, project: str, write: Write = DEFAULT_WRITE, *, is_granted: bool
    ) -> views.SetNodeLoginResponse:
        """Add an imported project to the login of its node, or remove it."""
        request = cluster_pb2.SetNodeLoginRequest(project=project, is_granted=is_granted)
        return await self._call_write(request, write, views.SetNodeLoginResponse)

    async def issue_node_login(self, certificate_request: bytes) -> views.IssueNodeLoginResponse:
        """Return a certificate for the login of the node that this client authenticates as."""
        request = cluster_pb2.IssueNodeLoginRequest(certificate_request=certificate_request)
        return await self._call(request, views.IssueNodeLoginResponse)

    async def end_takeover(
        self, project: str, write: Write = DEFAULT_WRITE, *, is_undo: bool
    ) -> views.EndTakeoverResponse:
        """Return a project to `docker compose`, or else remove its containers there."""
        request = cluster_pb2.EndTakeoverRequest(project=project, is_undo=is_undo)
        return await self._call_write(
            request, write, views.EndTakeoverResponse, extra_s=_NODE_EXTRA_S
        )
