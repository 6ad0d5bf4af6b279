"""Finds the running Compose project that a command means, and loads its files."""

from __future__ import annotations

import os.path
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from dray.access.secret_sources import SecretSources
from dray.compose import FileSystem, Loaded, LoadRequest, Rejected, load
from dray.compose.types import SecretScope
from dray.deploy.files import FileSelection, build_compose_error, build_load_request
from dray.deploy.source import build_source
from dray.errors import FailedPrecondition, NotFound
from dray.files import DiskFiles
from dray.views.text import join_truncated

if TYPE_CHECKING:
    from dray.cli.workflows.takeover.node_files import NodeFiles
    from dray.client import Client
    from dray.model import ProjectSource
    from dray.views import ComposeProject

_NAMES_SHOWN_MAX = 10


@dataclass(frozen=True, slots=True)
class ProjectFiles:
    """The files of a project, on this host or on its node, and how to load them."""

    request: LoadRequest
    files: FileSystem
    sources: SecretSources

    @classmethod
    def on_this_host(cls, selection: FileSelection, environment: Mapping[str, str]) -> ProjectFiles:
        """Return the files that `dray up` would use; blocks."""
        files, sources = DiskFiles(), SecretSources.for_deployment(environment)
        request = build_load_request(selection, environment, os.getcwd(), files, sources)
        return cls(request, files, sources)

    @classmethod
    def on_node(
        cls,
        project: ComposeProject,
        files: NodeFiles,
        selection: FileSelection,
        environment: Mapping[str, str],
    ) -> ProjectFiles:
        """Return the files that Compose has used; blocks.

        They run no command on this host, and get none of its variables.
        """
        # Compose 1 names them relative to a working directory that it does not record.
        paths = [
            path if files.exists(path) else f"{project.directory}/{os.path.basename(path)}"
            for path in project.files
        ]
        if not project.directory or not paths or not all(map(files.exists, paths)):
            raise NotFound(
                f"{project.node} lacks the Compose files of {project.name}: "
                + (", ".join(project.files) or "its containers do not name them"),
                hint=f"run `dray import compose -p {project.name}` in a directory that has them",
            )
        home = re.match(r"/home/[^/]+", project.directory)
        variables = {"PWD": project.directory, "HOME": home[0] if home else "/root"}
        selection = replace(
            selection,
            files=paths,
            project_name=project.name,
            project_directory=project.directory,
            env_files=project.env_files,
        )
        sources = SecretSources.for_inspection(environment)
        request = build_load_request(selection, variables, project.directory, files, sources)
        return cls(request, files, sources)

    @property
    def directory(self) -> str:
        """The project directory."""
        return self.request.project_directory or os.path.dirname(self.request.files[0])

    def build_source(self) -> ProjectSource:
        """Return what the cluster stores of the files; blocks."""
        return build_source(self.request, self.files)

    def outline(self) -> Loaded:
        """Return the project without its secrets, for its name and its services; blocks."""
        return self._load(replace(self.request, secret_scope=SecretScope.INTERPOLATION))

    def load(self, services: Sequence[str]) -> Loaded:
        """Return the project with the profiles that these services need; blocks."""
        declared = self.outline().declared_services
        loaded = self._load(
            replace(self.request, services=tuple(name for name in services if name in declared))
        )
        if loaded.refusals:
            raise build_compose_error(loaded.refusals)
        return loaded

    def _load(self, request: LoadRequest) -> Loaded:
        loaded = load(request, self.files, self.sources)
        if isinstance(loaded, Rejected):
            raise build_compose_error(loaded.problems)
        return loaded


async def find_project(client: Client, name: str, node: str) -> ComposeProject:
    """Return the Compose project of a name, on the one node that runs it.

    Raises:
        DrayError: No node has it, or several have.
    """
    response = await client.list_compose_projects(name, node=node)
    found = [project for project in response.projects if project.running_count] or response.projects
    if len(found) > 1:
        nodes = join_truncated([project.node for project in found], _NAMES_SHOWN_MAX)
        raise FailedPrecondition(
            f"{nodes} each have a Compose project {name}", hint="choose one with --node"
        )
    if not found:
        message = f"no node has a Compose project {name}"
        raise NotFound(message, hint=await describe_choices(client, node))
    return found[0]


async def describe_choices(client: Client, node: str) -> str:
    """Return a hint that names the Compose projects of the nodes."""
    projects = (await client.list_compose_projects(node=node)).projects
    if not projects:
        return "make its server a node first: `dray init USER@HOST`, or `dray node add USER@HOST`"
    names = join_truncated([f"{p.name} on {p.node}" for p in projects], _NAMES_SHOWN_MAX)
    return f"`dray import compose PROJECT` takes one of these over: {names}"
