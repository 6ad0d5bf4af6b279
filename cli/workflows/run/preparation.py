"""Finds the service that `dray run` means, in Compose files or in the cluster."""

from __future__ import annotations

import argparse
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from dray.cli.base.arguments import select_files
from dray.cli.base.context import Context
from dray.cli.base.targets import parse_target
from dray.errors import InvalidCompose, NotFound, UsageError
from dray.model import DependencyCondition, ProjectSource, ServiceSpec
from dray.views import ChangeKind
lazy from dray.views import ClientStep

if TYPE_CHECKING:
    from dray.cli.workflows.compose.connection import Connection
    from dray.client import Client
    from dray.deploy.run_deployment import RunDeployment
    from dray.views import ApplyProjectResponse


@dataclass(frozen=True, slots=True)
class AwaitedDependency:
    """A condition that a revision of a service has to meet before the run starts."""

    service: str
    condition: DependencyCondition
    revision: int


@dataclass(frozen=True, slots=True)
class PreparedRun:
    """A service that is ready to be run.

    Attributes:
        is_from_files: Otherwise `spec` is the deployed service.
        dependencies: The required ones, also indirect ones.
        is_tied_here: It mounts a path of this host, and can run on no other node.
    """

    project: str
    spec: ServiceSpec
    is_from_files: bool = False
    dependencies: tuple[AwaitedDependency, ...] = ()
    is_tied_here: bool = False


@dataclass(frozen=True, slots=True)
class _Deployed:
    service: ServiceSpec | None = None
    source: ProjectSource | None = None


def prepare_run(args: argparse.Namespace, context: Context, connection: Connection) -> PreparedRun:
    """Return the service to run; with Compose files, deploy its dependencies first."""
    needs_files = bool(args.volumes or args.publish or args.cap_add or args.cap_drop)
    needs_files |= args.build or args.remove_orphans or args.pull != "policy"
    deployment, problem = None, None
    if "/" not in args.target or needs_files:
        try:
            deployment = _load_files(args, context)
        except UsageError as error:
            if needs_files or error.context.get("missing") not in ("file", "service"):
                raise
            problem = error
        except InvalidCompose as error:  # with -p alone, the file may be another project's
            if needs_files or args.files or not args.project_name:
                raise
            context.warn(f"warning: {error.message}; the service runs as deployed")
    name = args.target.rpartition("/")[2]
    if deployment is None:
        project = parse_target(args.target, args, context, has_slot=False).project
    else:
        project = deployment.loaded.project.name
    deployed = connection.call(partial(_fetch_deployed, project=project, name=name))
    if deployment is not None:
        difference = deployment.compare_source(deployed.source)
        is_chosen = needs_files or args.files or args.env_files or deployed.service is None
        # The files of another repository must not get at the project's data by chance.
        is_chosen = is_chosen or not deployment.is_foreign_to(deployed.source)
        if difference:
            effect = "its dependencies stay" if is_chosen else f"{name} runs"
            context.warn(f"warning: {difference}; {effect} as deployed")
        if is_chosen or not difference:
            return _deploy_dependencies(args, context, connection, deployment)
    if deployed.service is None:
        cause = f"; {problem.message}" if problem else ""
        raise NotFound(f"{project}/{name} is not deployed{cause}", hint="see `dray ps`")
    return PreparedRun(project, deployed.service)


def _load_files(args: argparse.Namespace, context: Context) -> RunDeployment:
    from dray.deploy.options import DeployOptions
    from dray.deploy.run_deployment import RunDeployment

    project, _, name = args.target.rpartition("/")
    selection = replace(select_files(args), project_name=project or args.project_name)
    pull = args.pull if args.pull in ("always", "missing", "never") else ""
    options = DeployOptions(
        services=(name,),
        no_deps=args.no_deps,
        no_recreate=args.no_recreate,
        build=args.build,
        pull=pull,
        remove_orphans=args.remove_orphans,
        quiet_build=args.quiet_build or args.quiet,
    )
    try:
        environment = dict(context.settings.environment)
        return RunDeployment(selection, options, environment, context, shows_details=True)
    except InvalidCompose as error:
        error.hint = f"`dray run PROJECT/{name}` runs the deployed service without reading files"
        raise


async def _fetch_deployed(client: Client, project: str, name: str) -> _Deployed:
    try:
        response = await client.get_project(project, with_environment=False)
    except NotFound:
        return _Deployed()
    if response.spec and response.project and not response.project.is_removing:
        service = next((spec for spec in response.spec.services if spec.name == name), None)
        return _Deployed(service, response.project.source)
    return _Deployed()


def _deploy_dependencies(
    args: argparse.Namespace, context: Context, connection: Connection, deployment: RunDeployment
) -> PreparedRun:
    lists = (args.volumes, args.publish, args.cap_add, args.cap_drop)
    is_tied_here = False
    if any(lists) or args.pull == "never":
        from dray.deploy.run_overrides import RunOverrides

        overrides = RunOverrides(*lists, never_pulls=args.pull == "never")
        is_tied_here = connection.call(partial(deployment.override, overrides=overrides))
    connection.call(deployment.prepare)
    is_tied_here = is_tied_here or connection.call(deployment.tie_to_own_paths)

    async def apply(client: Client) -> ApplyProjectResponse | ClientStep:
        client.with_values = True  # the result has the spec that is sent to run
        return await deployment.apply(client)

    while isinstance(response := connection.call(apply), ClientStep):
        connection.disconnect()
        deployment.build_images()
    spec, changes = deployment.result.run, response.services
    assert spec is not None
    for change in changes:
        if change.kind not in (ChangeKind.UNCHANGED, ChangeKind.KEPT) and not args.quiet:
            context.warn(f"{change.service}: {change.kind.name.lower()}")
    project = deployment.loaded.project
    revisions = {change.service: change.revision for change in changes}
    required = tuple(
        AwaitedDependency(dependency.service, dependency.condition, revisions[dependency.service])
        for service in project.services
        for dependency in service.depends_on
        if dependency.required and dependency.service in revisions
    )
    return PreparedRun(
        project.name, spec, is_from_files=True, dependencies=required, is_tied_here=is_tied_here
    )
