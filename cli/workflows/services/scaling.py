"""Decides which services `dray scale` deploys from the Compose file before it sets the numbers.

Compose's `scale` applies the file. Here that holds only for services that do not run, because an
unfinished edit must not replace healthy containers.
"""

from __future__ import annotations

import argparse
import io
from collections.abc import Mapping
from typing import TYPE_CHECKING

from dray.cli.base.arguments import select_files
from dray.cli.base.context import Context
from dray.cli.workflows.services.selection import find_dependencies
from dray.errors import UsageError
from dray.model import JOB_KINDS, ServiceModeKind

if TYPE_CHECKING:
    from dray.model import ProjectSource
    from dray.views import Service


def list_services_to_deploy(
    args: argparse.Namespace,
    context: Context,
    replicas: Mapping[str, int],
    deployed: Mapping[str, Service],
    source: ProjectSource | None,
) -> list[str]:
    """Return the named services and their dependencies that are stopped or new; blocks.

    Without a file, or with other files than the project's, deployed services start as they are.
    """

    def is_idle(name: str) -> bool:
        spec = deployed[name].record.spec if name in deployed else None
        return spec is None or (spec.is_stopped and spec.mode.kind is ServiceModeKind.REPLICATED)

    named = [name for name, count in replicas.items() if count or name not in deployed]
    needed = [*named, *(() if args.no_deps else find_dependencies(deployed, named))]
    if any("/" in text for text in args.scales) or not any(map(is_idle, needed)):
        return []
    from dray.deploy.options import DeployOptions
    from dray.deploy.run_deployment import RunDeployment

    options, environment = DeployOptions(named, args.no_deps), dict(context.settings.environment)
    quiet = Context(context.settings, context.out, io.StringIO())  # the deployment loads it again
    try:
        deployment = RunDeployment(select_files(args), options, environment, quiet)
    except UsageError as error:
        if error.context.get("missing") not in ("file", "service"):
            raise
        return []
    if deployment.compare_source(source) and deployed.keys() >= set(named):
        return []
    # A service that starts from the file needs the file's migrations too.
    has_start = any(map(is_idle, named))
    return [
        spec.name
        for spec in deployment.select_services().project.services
        if spec.name in named or spec.name not in replicas
        if is_idle(spec.name) or (has_start and spec.mode.kind in JOB_KINDS)
    ]
