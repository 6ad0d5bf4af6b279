"""Has the manager pull the images of a project's files, for `dray pull`, and shows the progress."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.access.registry_logins import read_registry_credentials
from dray.addresses import is_loopback
from dray.client.deploy import request_pulls
from dray.deploy.images.local_builds import declare_build
from dray.deploy.images.transfers import TransferDisplay
from dray.deploy.submission import read_host
from dray.images import registry_of
from dray.model import ContainerSpec, ServiceExtensions, ServiceSpec, TaskTemplate

if TYPE_CHECKING:
    from dray.client import Client
    from dray.compose import Loaded
    from dray.deploy.options import DeployOutput
    from dray.views import PullOptions, PullResult


async def pull_images(
    client: Client,
    loaded: Loaded,
    options: PullOptions,
    environment: Mapping[str, str],
    output: DeployOutput,
) -> list[PullResult]:
    """Pull the images of all services in `loaded`, and return a result for each, by name.

    An image that fails does not stop the others.

    Raises:
        DrayError: The cluster refused, or did not respond.
    """
    services = [_omit_settings(spec) for spec in loaded.project.services]
    registries = {registry_of(spec.task.container.image.reference) for spec in services}
    logins = await asyncio.to_thread(
        read_registry_credentials, registries, environment, output.warn
    )
    is_direct = all(is_loopback(address.host) for address in client.channels.hosts)
    options = replace(
        options,
        builds=tuple(declare_build(one, loaded) for one in loaded.builds),
        host=await asyncio.to_thread(read_host, is_direct=is_direct),
    )
    results = []
    with TransferDisplay(output.err, is_color=output.is_color) as display:
        async for event in request_pulls(client, loaded.project.name, services, options, logins):
            if event.result is not None:
                results.append(event.result)
            elif event.progress is not None:
                display.show_pull(event.progress)
            elif event.warning:
                display.warn(event.warning)
    return results


def _omit_settings(spec: ServiceSpec) -> ServiceSpec:
    """Return only what decides about a service's image and its nodes."""
    task = TaskTemplate(ContainerSpec(spec.task.container.image))
    extensions = ServiceExtensions(schedule=spec.dray.schedule)
    return ServiceSpec(spec.name, task, spec.mode, spec.placement, dray=extensions)
