"""Adds `up` to the client. The code behind it is imported on first use."""

from __future__ import annotations

import asyncio
import functools
import importlib
import os
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Concatenate, Literal, TextIO, TypeAlias

from dray.client import Client, SyncClient
lazy from dray.deploy.files import FileSelection
lazy from dray.deploy.options import DeployOptions

if TYPE_CHECKING:
    from dray.deploy.result import UpResult


_Path: TypeAlias = "str | os.PathLike[str]"


class ComposeClient(Client):
    """A `Client` that also deploys this computer's Compose files."""

    async def up(
        self,
        *files: _Path,
        project: str | None = None,
        project_directory: _Path | None = None,
        env_files: _Path | Sequence[_Path] = (),
        variables: Mapping[str, str] | None = None,
        profiles: Sequence[str] = (),
        services: Sequence[str] = (),
        no_deps: bool = False,
        scale: Mapping[str, int] | None = None,
        build: bool | None = None,
        pull: Literal["always", "missing", "never"] | None = None,
        remove_orphans: bool = False,
        force_recreate: bool = False,
        allow_ignored: bool = False,
        dry_run: bool = False,
        wait: bool = True,
        timeout_s: float = 300.0,
        progress: TextIO | None = None,
        send_data: bool = False,
        overwrite: _Path | Sequence[_Path] = (),
        no_compare: bool = False,
        images_from: str | None = None,
    ) -> UpResult:
        """Deploy Compose files as `dray up` does, and wait until their services run.

        Args:
            files: Later ones are merged over earlier ones; none: those that `dray up` finds.
            project: The project's name, instead of the file's.
            project_directory: The base of relative paths, instead of the first file's directory.
            env_files: Files with variables, instead of `.env`.
            variables: Added to the process's environment for this deployment.
            services: Only these services and their dependencies.
            scale: Replicas by service, instead of the file's.
            build: True: build all images; False: none; None: those that the project lacks.
            pull: "always" resolves tags again; "missing" keeps pins; "never" needs a node's image.
            remove_orphans: Remove services that are not in the files.
            force_recreate: Also replace tasks that have not changed.
            allow_ignored: Deploy although some keys have no effect.
            dry_run: Return what would change, and change nothing.
            wait: False: return when the cluster has accepted the project.
            timeout_s: How long to wait for the services, after images are built and pulled.
            progress: Receives progress and the output of builds, for example `sys.stderr`.
            send_data: Also send the files of local directories that look like databases.
            overwrite: Paths of the project that may replace files that dray did not write.
            no_compare: Accept a release that fails more requests than the old one.
            images_from: A project whose images the services of the same names get, without a build.

        Raises:
            InvalidCompose: The files have errors. Nothing was changed.
            DeployFailed: A service failed; its subclasses: `DeployRolledBack`, `DeployTimedOut`.
            DrayError: A build failed, or the cluster refused or did not respond.
        """
        await asyncio.to_thread(importlib.import_module, "dray.deploy.up")  # too slow for the loop
        from dray.deploy.up import deploy_project

        root = None if project_directory is None else os.fspath(project_directory)
        selection = FileSelection(
            _to_list(files), project, root, _to_list(env_files), _to_list(profiles), allow_ignored
        )
        options = DeployOptions(
            services=_to_list(services), no_deps=no_deps, scale=scale or {}, build=bool(build),
            no_build=build is False, pull=pull or "", dry_run=dry_run, timeout_s=timeout_s,
            remove_orphans=remove_orphans, force_recreate=force_recreate, send_data=send_data,
            overwrite=_to_list(overwrite), no_compare=no_compare, images_from=images_from or "",
        )  # fmt: skip
        return await deploy_project(
            self, selection, options, variables=variables or {}, wait=wait, progress=progress
        )


def _make_blocking[**P](
    method: Callable[Concatenate[ComposeClient, P], Coroutine[Any, Any, UpResult]],
) -> Callable[Concatenate[SyncComposeClient, P], UpResult]:
    def wait(self: SyncComposeClient, /, *args: P.args, **kwargs: P.kwargs) -> UpResult:
        return self.thread.wait(method(self.client, *args, **kwargs))

    functools.update_wrapper(wait, method)
    return wait


class SyncComposeClient(SyncClient):
    """The blocking form of `ComposeClient`."""

    client: ComposeClient  # type: ignore[mutable-override]  # set only when it opens
    _client_type: type[Client] = ComposeClient

    up = _make_blocking(ComposeClient.up)


def _to_list(values: _Path | Sequence[_Path]) -> list[str]:
    """Return strings; a single string counts as one value, not as its characters."""
    if isinstance(values, str | os.PathLike):
        return [os.fspath(values)]
    return [os.fspath(value) for value in values]
