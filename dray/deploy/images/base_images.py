"""Pulls the base images of builds, and finds the deployed builds whose base has moved.

Nothing records what an image was built from: its lowest layers are those of its base.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from dray.access.registry_logins import read_registry_credentials
from dray.deploy.images.base_results import BaseImage
from dray.deploy.images.build_command import override_build
from dray.deploy.images.build_graph import find_final_base, list_bases_of
from dray.deploy.images.docker_client import inspect_local_images, is_unknown_to_registry
from dray.errors import DrayError, FailedPrecondition, NotFound
from dray.images import full_name, is_reference, registry_of
from dray.model import NodeCondition
from dray.utils.programs import run_program
from dray.views import ImageInfo, ImageLookup, ImageQuery, PullStatus

if TYPE_CHECKING:
    from dray.client import Client
    from dray.compose import Build, Loaded
    from dray.deploy.options import DeployOutput
    from dray.model import ServiceSpec

LOOKUP_TIMEOUT_S: Final = 45.0
_NODES_MAX: Final = 5  # that are asked for a service's image
_CONCURRENT_CHECKS_MAX: Final = 4


def pull_base_images(builds: Sequence[Build], output: DeployOutput) -> list[Build]:
    """Return builds that use the newest images of their bases; blocks.

    `docker build --pull` is not enough. It fails for a base that is only on this computer, and it
    leaves an older local tag, from which the next build would start again.

    Raises:
        FailedPrecondition: A base cannot be pulled.
    """
    bases = {build.service: set(map(full_name, list_bases_of(build))) for build in builds}
    unpulled = {full_name(build.image) for build in builds}
    named = sorted(filter(is_reference, set[str]().union(*bases.values()) - unpulled))
    present = inspect_local_images(named)
    for name, local in present.items():
        if not local.registry_digest:
            unpulled.add(name)
        elif "@" not in name:
            print(f"pulling the base image {name}", file=output.err, flush=True)
            flags = ("--platform", local.platforms[0]) if len(local.platforms) == 1 else ()
            pull = run_program(("docker", "pull", "--quiet", *flags, name), timeout_s=None)
            if not pull.status:
                continue
            problem = f"cannot pull the base image {name}: {' '.join(pull.errors.split())}"
            # containerd's store gives a digest also to an image that was built here.
            if local.registry_digest != local.image_id or not is_unknown_to_registry(name):
                raise FailedPrecondition(problem, hint="to build on the local one, omit --pull")
            output.warn(f"warning: {problem}; the local one is used")
            unpulled.add(name)

    def needs_flag(build: Build) -> bool:
        """Return whether the build may have a base that was not pulled, and none must stay."""
        own = bases[build.service]
        is_pulled = bool(own) and own <= present.keys()
        return not (is_pulled or build.bases or own & unpulled)

    return [override_build(build, (), pull=needs_flag(build)) for build in builds]


async def check_base_images(
    client: Client, loaded: Loaded, environment: Mapping[str, str], warn: Callable[[str], None]
) -> dict[str, BaseImage]:
    """Return the base of each deployed service that runs a build; `loaded` has all builds."""
    project = loaded.project.name
    bases = await asyncio.to_thread(_find_bases, loaded)
    if not bases:
        return {}
    try:
        services = (await client.list_services(project)).services
        tasks = (await client.list_tasks(project)).tasks
    except NotFound:
        return {}
    nodes = (await client.list_nodes()).nodes
    ready = [node.record.name for node in nodes if node.condition is NodeCondition.READY]
    registries = {registry_of(base.reference) for base in bases.values()}
    logins = await asyncio.to_thread(read_registry_credentials, registries, environment, warn)
    slots = asyncio.Semaphore(_CONCURRENT_CHECKS_MAX)

    async def check(spec: ServiceSpec) -> tuple[str, BaseImage]:
        own = [task for task in tasks if task.slot.service == spec.name and task.node_name in ready]
        # After a rollback, the tasks run an older image than the service names.
        places = {
            task.node_name: ImageLookup(task.image, task.observed.image_digest, with_layers=True)
            for task in own
            if task.observed and task.observed.image_digest and not task.is_stopping
        } or dict.fromkeys(ready, ImageLookup(spec.pinned_image.reference, with_layers=True))
        base = bases[spec.name]
        base = replace(base, auth=logins.get(registry_of(base.reference), b""))
        async with slots:
            return spec.name, await _compare_layers(client, project, places, base)

    specs = (service.record.spec for service in services)
    return dict(await asyncio.gather(*(check(spec) for spec in specs if spec.name in bases)))


def _find_bases(loaded: Loaded) -> dict[str, ImageLookup]:
    """Return the base of each selected service, below the project's other builds; blocks."""
    selected = {spec.name: spec for spec in loaded.project.services}
    bases = {}
    for build in loaded.builds:
        if is_reference(base := find_final_base(build, loaded.builds)):
            listed: Any = build.options.get("platforms") or ()
            only = listed[0] if len(listed) == 1 else loaded.default_platform
            for name in selected.keys() & build.runners:
                platform = selected[name].task.container.image.platform or only
                bases[name] = ImageLookup(base, platform=platform, with_layers=True)
    return bases


async def _compare_layers(
    client: Client, project: str, places: Mapping[str, ImageLookup], base: ImageLookup
) -> BaseImage:
    """Ask the first node that has a service's image whether it begins with the base's layers."""

    async def look_up(node: str, lookup: ImageLookup, *, in_registry: bool) -> ImageInfo:
        results = client.inspect_images(node, ImageQuery((lookup,), in_registry), project=project)
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT_S), contextlib.aclosing(results):
                return await anext(results, ImageInfo())
        except (DrayError, TimeoutError) as error:
            return ImageInfo(problem=f"{node}: {str(error) or 'no response'}")

    for node, lookup in list(places.items())[:_NODES_MAX]:
        if not (layers := (await look_up(node, lookup, in_registry=False)).layers):
            continue
        newest = await look_up(node, base, in_registry=True)
        digest = next(iter(newest.digests), "")
        if not newest.layers:
            reason = newest.problem or f"{node} reported no layers of it"
            return BaseImage(base.reference, PullStatus.SKIPPED, digest, reason)
        if layers[: len(newest.layers)] == newest.layers:
            return BaseImage(base.reference, PullStatus.CURRENT, digest)
        reason = "`dray up --build --pull` builds on the new one"
        return BaseImage(base.reference, PullStatus.MOVED, digest, reason)
    return BaseImage(base.reference, PullStatus.SKIPPED, reason="no node reported the built image")
